"""Runs an agent of the OpenAI Agents SDK within a handler (`run_agent`).

The SDK's own loop runs, on copies of the agents whose models, tools and guardrails are durable. Tools start nested runs through
the SDK's default runner, so that is replaced with one that does the same for them, and passes all other runs on unchanged.

A run is described in texts that are equal in all attempts, so that ``runs`` can recognize it. For its tools and guardrails:

- A call is a step, unless its function has `with_context` or is another agent. Those run as the handler's own code.
- If the SDK reports a tool's failure to the model, that failure is the step's result. Any other failure leaves the step to the
  handler's retry policy.
- A `UsageError` is a mistake in the program, so it ends the run, and the model never sees it.
"""

import asyncio
import copy
import dataclasses
from collections.abc import Callable
from decimal import Decimal
from enum import Enum
from functools import partial, wraps
from typing import Any, Final
from uuid import UUID

from agents import (
    Agent,
    ApplyPatchTool,
    ComputerTool,
    CustomTool,
    FunctionTool,
    Handoff,
    InputGuardrailTripwireTriggered,
    LocalShellTool,
    ModelBehaviorError,
    OpenAIChatCompletionsModel,
    OpenAIProvider,
    OpenAIResponsesModel,
    OutputGuardrailTripwireTriggered,
    RunConfig,
    RunContextWrapper,
    RunResult,
    RunResultStreaming,
    RunState,
    ShellTool,
    Tool,
    ToolInputGuardrailTripwireTriggered,
    ToolOutputGuardrailTripwireTriggered,
)
from agents.run import AgentRunner, Runner, get_default_agent_runner, set_default_agent_runner
from agents.run_internal.model_provider_lifecycle import _normalize_run_config_for_runner
from agents.tool import _FailureHandlingFunctionToolInvoker, resolve_function_tool_failure_error_function
from pydantic import BaseModel

from trilogue.actors.protocol.errors import UsageError
from trilogue.commits.calls.outcomes import failure_behind
from trilogue.durable.agents.openai_models import StepProvider, in_steps
from trilogue.durable.agents.runs import AgentRun, Mistake, RunInputs, RunPart, current_part, result_of, takes_context
from trilogue.durable.handlers.context import Context
from trilogue.durable.replay import journal, recorded_errors
from trilogue.durable.replay.attempt import Superseded
from trilogue.durable.replay.once import OwnWork, is_storable
from trilogue.durable.retries import mark_as_refusal

DESCRIBED_DEPTH_MAX: Final = 6
_NAMING_ATTRIBUTES: Final = ("__qualname__", "name", "agent_name", "model", "session_id", "base_url")
_TRIPWIRES: Final = (
    InputGuardrailTripwireTriggered,
    OutputGuardrailTripwireTriggered,
    ToolInputGuardrailTripwireTriggered,
    ToolOutputGuardrailTripwireTriggered,
)


def details_of(agent: Agent[Any], options: dict[str, Any]) -> str:
    context = options.get("context")
    return text_of([agent.instructions, context.context if isinstance(context, RunContextWrapper) else context])


def setup_of(agent: Agent[Any], options: dict[str, Any]) -> str:
    config = options.get("run_config")
    fields = config if isinstance(config, dict) else getattr(config, "__dict__", {})
    provider = fields.get("model_provider")
    parts = [fields.get("model") or agent.model, provider, getattr(provider, "openai_provider", None), options.get("session")]
    parts += [agent.instructions, agent.output_type, *agent.tools, *agent.mcp_servers, *agent.handoffs]
    conversation = [options.get("conversation_id"), options.get("previous_response_id")]
    return text_of([[*map(_name_of, parts)], agent.model_settings, fields.get("model_settings"), conversation])


def _name_of(part: object) -> object:
    """Return the class of a model, a provider, a tool or a session, and whichever names and addresses it has."""
    if isinstance(part, str):
        return part
    names = [getattr(part, one, None) for one in _NAMING_ATTRIBUTES]
    return [type(part).__qualname__, *(one for one in names if isinstance(one, str)), _address_of(part)]


def _address_of(part: object) -> str:
    if isinstance(part, OpenAIProvider) and hasattr(part, "_stored_base_url"):  # It has no client until its first use.
        return str(part._stored_base_url)
    if isinstance(part, OpenAIProvider | OpenAIResponsesModel | OpenAIChatCompletionsModel):
        return str(getattr(part._client, "base_url", None))
    return ""


def text_of(value: Any, depth: int = 0) -> str:
    """Describe the plain data within a value. Reading anything else could have effects, or give its address."""
    if value is None or isinstance(value, str | int | float | Decimal | UUID | Enum):
        return repr(value)
    if isinstance(value, BaseModel) or (dataclasses.is_dataclass(value) and not isinstance(value, type)):
        names = type(value).model_fields if isinstance(value, BaseModel) else [one.name for one in dataclasses.fields(value)]
        value = {name: getattr(value, name, None) for name in names}
    if depth >= DESCRIBED_DEPTH_MAX or not isinstance(value, dict | list | tuple):
        return type(value).__name__
    parts = [one for pair in value.items() for one in pair] if isinstance(value, dict) else value
    return f"({', '.join(text_of(one, depth + 1) for one in parts)})"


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
            return {"failure": recorded_errors.describe(error)}

    outcome = await part.run.step(part.label, OwnWork(record, program), is_tool=True)
    if "failure" in outcome:
        raise recorded_errors.stand_in(recorded_errors.restore(outcome["failure"]), raised.pop() if raised else None)
    return outcome["output"]


def _is_mistake(error: Exception) -> bool:
    return isinstance(error, UsageError) and failure_behind(error) is None


def _storable(value: object) -> object:
    """Return the value, or else its text, which is what the SDK gives to the model."""
    return value if is_storable(value) else str(value)


def durable_guardrails[Guardrail](guardrails: list[Guardrail] | None, kind: str) -> list[Guardrail]:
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


async def run(
    ctx: Context, agent: Agent[Any], input: Any, name: str | None, streams: bool, options: dict[str, Any]
) -> RunResult:
    if not isinstance(agent, Agent):
        raise UsageError(f"run_agent takes a Context and then an Agent, not {type(agent).__name__}")
    if not isinstance(runner := get_default_agent_runner(), _DurableRunner):
        set_default_agent_runner(_DurableRunner(runner))
    try:
        begun = _begin(ctx, agent, input, options, name, streams=streams)
    except Mistake as mistake:
        raise mistake.error from None
    error: BaseException
    try:
        with RunPart(begun).entered():
            result = await Runner.run(_Begun(agent), input, **options)  # type: ignore[arg-type]  # Our runner unwraps it.
        if begun.streams:
            begun.emit_held()
        return result
    except Mistake as mistake:
        error = mistake.error
    except (Exception, asyncio.CancelledError) as raised:
        error = raised
        if isinstance(raised, ModelBehaviorError) and begun.claim.is_edited:
            text = f"the agent {agent.name!r} cannot continue from its recorded responses: {raised}"
            error = ctx._call.steps().attempt.cannot_continue(f"{text}: keep its former tools and its output type")
    if begun.calls:  # The SDK cancels its tools without waiting for them, but they may compensate.
        await asyncio.wait(begun.calls)
    if isinstance(error, _TRIPWIRES):  # Otherwise a user's prompt could stall the actor.
        steps = ctx._call.steps()
        mark_as_refusal(error, is_own=not journal.has_done_work(steps.attempt.journal, steps.without_effect))
    raise error


@dataclasses.dataclass
class _Begun:
    """An agent whose `AgentRun` is already the current one."""

    agent: Agent[Any]


def _begin(
    ctx: Context, agent: Agent[Any], input: Any, options: dict[str, Any], name: str | None, *, streams: bool
) -> AgentRun:
    _check_replayable(agent)
    outer = current_part()
    parent = "" if outer is None else outer.run.id.step_name(outer.label)
    prompt = text_of([parent, agent.name, input])
    inputs = RunInputs(agent.name, prompt, details_of(agent, options), setup_of(agent, options), text_of(input))
    # What a guardrail blocks in the outer run may be this run's text.
    is_guarded = outer is not None and (outer.is_guarded or outer.run.holds_text)
    begun = AgentRun.begin(ctx, inputs, None if name is None else parent + name, streams=streams and not is_guarded)
    begun.is_guarded = is_guarded
    return begun


class _DurableRunner(AgentRunner):
    """Makes the runs within `run_agent` durable, and leaves the rest to `runner`."""

    def __init__(self, runner: AgentRunner) -> None:
        self._runner = runner

    async def run(self, starting_agent: Any, input: Any, **options: Any) -> RunResult:
        if (outer := current_part()) is None:
            return await self._runner.run(starting_agent, input, **options)
        if isinstance(starting_agent, _Begun):
            part, starting_agent = outer, starting_agent.agent
        else:
            part = _nested(outer, starting_agent, input, options)
        config, is_own = _durable_config(input, options)
        options["run_config"] = config
        copies = _Copies(part.run)
        part.run.is_guarded |= bool(config.output_guardrails)
        guardrails = *starting_agent.input_guardrails, *(config.input_guardrails or ())
        part.run.unchecked_inputs = sum(one.run_in_parallel for one in guardrails)
        try:
            with part.entered():
                result = await self._runner.run(copies.of(starting_agent), input, **options)
        finally:
            if is_own:
                await config.model_provider.aclose()
        result._last_agent = _original(result.last_agent)
        return result

    def run_streamed(self, starting_agent: Any, input: Any, **options: Any) -> RunResultStreaming:
        if (outer := current_part()) is None:
            return self._runner.run_streamed(starting_agent, input, **options)
        options["run_config"], _ = _durable_config(input, options)
        with (part := _nested(outer, starting_agent, input, options)).entered():  # The run's task inherits this.
            return self._runner.run_streamed(_Copies(part.run).of(starting_agent), input, **options)

    def run_sync(self, starting_agent: Any, input: Any, **options: Any) -> RunResult:
        return self._runner.run_sync(starting_agent, input, **options)


def _nested(outer: RunPart, agent: Agent[Any], input: Any, options: dict[str, Any]) -> RunPart:
    nested = _begin(outer.run.ctx, agent, input, options, None, streams=False)
    nested.calls = outer.run.calls
    return RunPart(nested)


def _durable_config(input: Any, options: dict[str, Any]) -> tuple[RunConfig, bool]:
    """Return the run's configuration, and whether its provider must be closed. Refuse what a replay could not repeat."""
    config, is_own = _normalize_run_config_for_runner(options.get("run_config"))
    session: Any = options.get("session")
    while hasattr(session, "underlying_session"):
        session = session.underlying_session
    if session is not None and not getattr(session, "_records_steps", False):
        text = f"a replay would add the turn to a {type(session).__name__} again"
        raise Mistake(UsageError(f"{text}: use a TrilogueSession, or keep result.to_input_list() in the actor's state"))
    if isinstance(input, RunState):
        raise Mistake(UsageError("a durable run cannot continue a RunState: ask for approval in the tool, with ctx.receive"))
    for option in ("sandbox", "input_queue"):
        if getattr(config, option) is not None:
            text = f"a durable run cannot have RunConfig.{option}, because a replay could not repeat its work"
            raise Mistake(UsageError(text))
    config = copy.copy(config)
    config.model = in_steps(config.model)
    if not isinstance(config.model_provider, StepProvider):
        config.model_provider = StepProvider(config.model_provider)
    config.input_guardrails = durable_guardrails(config.input_guardrails, "input")
    config.output_guardrails = durable_guardrails(config.output_guardrails, "output")
    return config, is_own


def _check_replayable(agent: Agent[Any]) -> None:
    """The SDK keeps a run's selected skills, and a `Lazy` field's loading, where a replay cannot restore them."""
    if agent._lazy_config or agent.skills or agent.plugins:
        text = f"a durable run cannot have skills, plugins or Lazy fields, as the agent {agent.name!r} has"
        raise Mistake(UsageError(f"{text}: give it plain instructions and tools"))


def _original(agent: Agent[Any]) -> Agent[Any]:
    original: Agent[Any] = vars(agent).get("_trilogue_original", agent)
    return original


class _Copies:
    """The durable copies of one run's agents. Handoffs may form cycles."""

    def __init__(self, run: AgentRun) -> None:
        self._run = run
        self._by_id: dict[int, Agent[Any]] = {}

    def of(self, agent: Agent[Any]) -> Agent[Any]:
        original = _original(agent)
        if id(original) in self._by_id:
            return self._by_id[id(original)]
        _check_replayable(original)
        agent = self._by_id[id(original)] = copy.copy(original)

        async def get_all_tools(context: RunContextWrapper[Any]) -> list[Tool]:  # These include the tools of MCP servers.
            return [*map(durable_tool, await type(agent).get_all_tools(agent, context))]

        vars(agent).update(_trilogue_original=original, get_all_tools=get_all_tools)
        self._run.is_guarded |= bool(agent.output_guardrails)
        agent.model = in_steps(agent.model)
        agent.input_guardrails = durable_guardrails(agent.input_guardrails, "input")
        agent.output_guardrails = durable_guardrails(agent.output_guardrails, "output")
        agent.handoffs = [self._handoff(one) if isinstance(one, Handoff) else self.of(one) for one in agent.handoffs]
        return agent

    def _handoff(self, original: Handoff[Any, Any]) -> Handoff[Any, Any]:
        async def invoke(context: RunContextWrapper[Any], arguments: str) -> Agent[Any]:
            return self.of(await original.on_invoke_handoff(context, arguments))

        handoff = copy.copy(original)
        handoff.on_invoke_handoff = invoke
        return handoff
