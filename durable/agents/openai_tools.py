"""Makes the calls of an OpenAI Agents SDK agent's tools and guardrails durable, in copies of those objects. Rules:

1. A call is a step, unless its function has `with_context` or is another agent. Those run as the handler's own code.
2. If the SDK reports a tool's failure to the model, that failure is the step's result. Any other failure leaves the step to the
   handler's retry policy.
3. A `UsageError` is a mistake in the program, so it ends the run, and the model never sees it.
"""

import asyncio
import copy
import dataclasses
from collections.abc import Callable
from functools import partial, wraps
from typing import Any

from agents import ApplyPatchTool, ComputerTool, CustomTool, FunctionTool, LocalShellTool, ShellTool, Tool
from agents.tool import _FailureHandlingFunctionToolInvoker, resolve_function_tool_failure_error_function

from trilogue.actors.protocol.errors import UsageError
from trilogue.commits.calls.outcomes import failure_behind
from trilogue.durable.agents.runs import Mistake, RunPart, current_part, result_of, takes_context
from trilogue.durable.replay.attempt import Superseded
from trilogue.durable.replay.once import OwnWork, is_storable
from trilogue.durable.replay.originals import stand_in
from trilogue.durable.replay.step_errors import describe, restore


def durable_tool(tool: Tool) -> Tool:
    """Return a copy of a tool that runs in this process. A hosted tool is part of its model's call."""
    if isinstance(tool, ComputerTool | ApplyPatchTool | LocalShellTool) or (isinstance(tool, ShellTool) and tool.executor):
        raise Mistake(UsageError(f"a replay would repeat the actions of a {type(tool).__name__}: use a function tool instead"))
    if not isinstance(tool, FunctionTool | CustomTool):
        return tool
    is_agent = isinstance(tool, FunctionTool) and tool._is_agent_tool
    function = getattr(tool, "__wrapped__", tool.on_invoke_tool)
    stepped = None if is_agent or takes_context(function) else function
    original, tool = tool, copy.copy(tool)
    invoker: Any = tool.on_invoke_tool
    is_guarded = isinstance(tool, FunctionTool) and bool(tool.tool_output_guardrails)
    is_copied = invoker is not original.on_invoke_tool
    if isinstance(tool, FunctionTool) and is_copied and isinstance(invoker, _FailureHandlingFunctionToolInvoker):
        # The invoker turns exceptions into messages for the model, so the step goes inside it.
        is_reported = partial(resolve_function_tool_failure_error_function, tool)
        invoker._invoke_tool_impl = _durable_call(invoker._invoke_tool_impl, stepped, is_guarded, is_reported)
    else:
        tool.on_invoke_tool = _durable_call(invoker, stepped, is_guarded, lambda _: isinstance(tool, CustomTool))
    if isinstance(tool, FunctionTool):
        tool.tool_input_guardrails = durable_guardrails(tool.tool_input_guardrails, "input") or None
        tool.tool_output_guardrails = durable_guardrails(tool.tool_output_guardrails, "output") or None
    return tool


def _durable_call(
    invoke: Callable[..., Any], stepped: object, is_guarded: bool, is_reported: Callable[[Any], object]
) -> Callable[..., Any]:
    """`stepped` is the program's function behind `invoke` if that runs as a step, and otherwise None."""

    async def call(context: Any, arguments: str) -> Any:
        if (outer := current_part()) is None:
            return await result_of(invoke(context, arguments))
        # Some providers use the same call ids in each response.
        part = RunPart(outer.run, f"tool {context.tool_call_id} of model {outer.run.turn}", is_guarded)
        work = partial(invoke, context, arguments)
        if stepped is not None:
            work = partial(_tool_step, part, work, (stepped, context.context), bool(is_reported(context)))
        return await _own_code(part, work)

    vars(call).update((name, one) for name, one in getattr(invoke, "__dict__", {}).items() if name.startswith("__agents_"))
    return call


async def _own_code(part: RunPart, work: Callable[[], Any]) -> Any:
    task = asyncio.current_task()
    assert task is not None
    part.run.calls.add(task)
    try:
        await part.run.claim.settle()
        with part.entered():
            return await result_of(work())
    except UsageError as error:
        if _is_mistake(error):
            raise Mistake(error) from None
        raise
    except Superseded:
        if task.cancelling():  # The run is already ending, and the SDK would log any other exception as fatal.
            raise asyncio.CancelledError from None
        raise
    finally:
        part.run.calls.discard(task)


async def _tool_step(part: RunPart, work: Callable[[], Any], program: tuple[Any, Any], is_reported: bool) -> Any:
    raised: list[Exception] = []

    async def record() -> dict[str, Any]:
        try:
            return {"output": _storable(await result_of(work()))}
        except Exception as error:
            if not is_reported or _is_mistake(error):
                raise
            raised.append(error)
            return {"failure": describe(error)}

    outcome = await part.run.step(part.label, OwnWork(record, program), is_tool=True)
    if "failure" in outcome:
        raise stand_in(restore(outcome["failure"]), raised.pop() if raised else None)
    return outcome["output"]


def _is_mistake(error: Exception) -> bool:
    return isinstance(error, UsageError) and failure_behind(error) is None


def _storable(value: object) -> object:
    """Return the value, or else its text, which is what the SDK gives to the model."""
    return value if is_storable(value) else str(value)


def durable_guardrails[Guardrail](guardrails: list[Guardrail] | None, kind: str) -> list[Guardrail]:
    """Return copies of an agent's, a run's or a tool's guardrails."""
    return [_durable_guardrail(one, kind) for one in guardrails or ()]


def _durable_guardrail(guardrail: Any, kind: str) -> Any:
    function, name = guardrail.guardrail_function, guardrail.get_name()
    if hasattr(function, "_trilogue_check"):  # A nested run inherits its parent's configuration.
        return guardrail

    async def record(arguments: tuple[Any, ...]) -> Any:
        verdict = await result_of(function(*arguments))
        return dataclasses.replace(verdict, output_info=_storable(verdict.output_info))

    @wraps(function, updated=())
    async def check(*arguments: Any) -> Any:
        if (outer := current_part()) is None:
            return await result_of(function(*arguments))
        run = outer.run
        of_tool = f" of {arguments[0].context.tool_call_id}" if len(arguments) == 1 else ""
        part = RunPart(run, run.numbered(f"{kind} guardrail {name}{of_tool}"), is_guarded=True)
        context = (arguments[0].context if of_tool else arguments[0]).context
        own_work = OwnWork(partial(record, arguments), (function, context))
        work = partial(function, *arguments) if takes_context(function) else partial(run.step, part.label, own_work)
        verdict = await _own_code(part, work)
        if getattr(verdict, "tripwire_triggered", False):
            run.has_tripped = True
        elif getattr(guardrail, "run_in_parallel", False):
            run.unchecked_inputs -= 1
        return verdict

    vars(check)["_trilogue_check"] = True
    return dataclasses.replace(guardrail, guardrail_function=check, name=name)
