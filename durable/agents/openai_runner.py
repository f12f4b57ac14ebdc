"""Runs an agent of the OpenAI Agents SDK within a handler (`run_agent`).

The SDK's own loop runs, on copies of the agents whose models, tools and guardrails are durable. Tools start nested runs through
the SDK's default runner, so that is replaced with one that does the same for them, and passes all other runs on unchanged.
"""

import asyncio
import copy
import dataclasses
from typing import Any, Final

from agents import (
    Agent,
    Handoff,
    InputGuardrailTripwireTriggered,
    ModelBehaviorError,
    OutputGuardrailTripwireTriggered,
    RunConfig,
    RunContextWrapper,
    RunResult,
    RunResultStreaming,
    RunState,
    Tool,
    ToolInputGuardrailTripwireTriggered,
    ToolOutputGuardrailTripwireTriggered,
)
from agents.run import AgentRunner, Runner, get_default_agent_runner, set_default_agent_runner
from agents.run_internal.model_provider_lifecycle import _normalize_run_config_for_runner

from trilogue.actors.protocol.errors import UsageError
from trilogue.durable.agents.openai_descriptions import details_of, setup_of, text_of
from trilogue.durable.agents.openai_models import StepProvider, in_steps
from trilogue.durable.agents.openai_tools import durable_guardrails, durable_tool
from trilogue.durable.agents.run_ids import RunInputs
from trilogue.durable.agents.runs import AgentRun, Mistake, RunPart, current_part
from trilogue.durable.handlers.context import Context
from trilogue.durable.replay.half_done import has_done_work
from trilogue.durable.retries import mark_as_refusal

_TRIPWIRES: Final = (
    InputGuardrailTripwireTriggered,
    OutputGuardrailTripwireTriggered,
    ToolInputGuardrailTripwireTriggered,
    ToolOutputGuardrailTripwireTriggered,
)


async def run(
    ctx: Context, agent: Agent[Any], input: Any, name: str | None, streams: bool, options: dict[str, Any]
) -> RunResult:
    """Implement `run_agent`."""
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
        mark_as_refusal(error, is_own=not has_done_work(steps.attempt.journal, steps.without_effect))
    raise error


@dataclasses.dataclass
class _Begun:
    """An agent whose `AgentRun` is already the current one."""

    agent: Agent[Any]


def _begin(
    ctx: Context, agent: Agent[Any], input: Any, options: dict[str, Any], name: str | None, *, streams: bool
) -> AgentRun:
    _check_replayable(agent)
    parent = _parent_name()
    prompt = text_of([parent, agent.name, input])
    inputs = RunInputs(agent.name, prompt, details_of(agent, options), setup_of(agent, options), text_of(input))
    # What a guardrail blocks in the outer run may be this run's text.
    is_guarded = (outer := current_part()) is not None and (outer.is_guarded or outer.run.holds_text)
    begun = AgentRun.begin(ctx, inputs, None if name is None else parent + name, streams=streams and not is_guarded)
    begun.is_guarded = is_guarded
    return begun


def _parent_name() -> str:
    return "" if (part := current_part()) is None else part.run.id.step_name(part.label)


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
            raise Mistake(
                UsageError(f"a durable run cannot have RunConfig.{option}, because a replay could not repeat its work")
            )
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
