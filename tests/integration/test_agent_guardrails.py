"""Text that a guardrail blocks reaches no reader of a call's events or of a session. Text that passes does, once."""

import asyncio
from dataclasses import dataclass
from types import SimpleNamespace

import pytest

from trilogue import App, Client, Context
from trilogue.client.agents.openai import TrilogueSession, run_agent, with_context
from trilogue.testing import TestSystem

pytestmark = pytest.mark.part("programs")

app = App("guarded")
CODE = "7731"
bodies = []


@app.actor
@dataclass
class Desk:
    async def ask(self, ctx: Context) -> str:
        import agents

        try:
            await bodies[-1](ctx)
            verdict = "passed"
        except agents.AgentsException as error:
            verdict = "blocked" if "Tripwire" in type(error).__name__ else repr(error)
        await ctx.sleep("so that the run is replayed", 3_600)
        return verdict


@pytest.fixture(scope="module")
def sdk():
    import agents
    import agents.testing

    agents.set_tracing_disabled(True)
    return agents


@pytest.fixture
def system(sdk):
    with TestSystem(app, timeout_s=120) as started:
        yield started


def outcome_of(system, body):
    """Return the call's result, and every text that a reader gets, including any that is discarded later."""
    bodies[:] = [body]
    handle = system.client.actor(Desk, "1").ask.start()
    system.settle()
    system.advance(hours=2)
    return handle.result(), [event.value and event.value["text"] for event in handle.events()]


def saying(sdk, *responses):
    """Return a model. A response is a text, or a text and the tool that it calls."""

    def items(text, tool=None):
        return [sdk.testing.assistant_message(text), *([sdk.testing.function_call(tool, {}, call_id=tool)] if tool else [])]

    return sdk.testing.ScriptedModel([items(*one) if isinstance(one, tuple) else items(one) for one in responses])


def checking(sdk, trips):
    return sdk.OutputGuardrail(lambda *_: sdk.GuardrailFunctionOutput(None, trips))


@pytest.mark.parametrize("trips", [True, False])
@pytest.mark.parametrize("place", ["agent", "config", "handoff", "handoff object"])
def test_the_text_of_a_run_with_an_output_guardrail_is_emitted_only_if_that_passes(system, sdk, place, trips):
    @sdk.function_tool
    def look() -> str:
        return "found"

    guardrails = [checking(sdk, trips)]
    model = saying(sdk, (f"Is it {CODE}?", "look"), f"It is {CODE}.")
    agent = sdk.Agent("last", model=model, tools=[look], output_guardrails=guardrails * (place != "config"))
    if place.startswith("handoff"):
        target = agent if place == "handoff" else sdk.handoff(agent)
        agent = sdk.Agent("first", model=saying(sdk, ("Wait.", "transfer_to_last")), handoffs=[target])
    config = sdk.RunConfig(output_guardrails=guardrails * (place == "config"))

    verdict, texts = outcome_of(system, lambda ctx: run_agent(ctx, agent, "q", run_config=config))

    if trips:
        assert (verdict, texts) == ("blocked", ["Wait."] * (place == "handoff object"))
    else:
        assert (verdict, texts) == ("passed", ["Wait."] * place.startswith("handoff") + [f"Is it {CODE}?", f"It is {CODE}."])


def test_a_session_does_not_get_a_blocked_answer(system, sdk):
    agent = sdk.Agent("one", model=saying(sdk, CODE), output_guardrails=[checking(sdk, True)])

    async def body(ctx):
        async with Client() as client:
            await run_agent(ctx, agent, "the question", session=TrilogueSession("talk", client))

    assert outcome_of(system, body) == ("blocked", [])
    stored = b"".join(one.body for one in system.client.history("openai/talk"))
    assert (b"the question" in stored, CODE.encode() in stored) == (True, False)


@pytest.mark.parametrize("trips", [True, False])
@pytest.mark.parametrize("decides", ["during the response", "after the response"])
def test_a_parallel_input_guardrail_holds_the_text_until_it_has_passed(system, sdk, decides, trips):
    has_spoken, has_decided = asyncio.Event(), asyncio.Event()

    async def stream(_):
        yield SimpleNamespace(type="response.output_text.delta", delta="It is ")
        has_spoken.set()
        if decides == "during the response":
            await has_decided.wait()
            await asyncio.sleep(0.2)  # The verdict is committed before the run gets it.
        yield SimpleNamespace(type="response.output_text.delta", delta=CODE)
        response = SimpleNamespace(output=[sdk.testing.assistant_message(f"It is {CODE}")], usage=None, id="1")
        yield SimpleNamespace(type="response.completed", response=response)

    async def polite(*_):
        await has_spoken.wait()
        if decides == "after the response":
            await asyncio.sleep(0.2)
        has_decided.set()
        return sdk.GuardrailFunctionOutput(None, trips)

    model = sdk.testing.ScriptedModel([sdk.testing.ModelStep.stream(stream)])
    agent = sdk.Agent("one", model=model, input_guardrails=[sdk.InputGuardrail(polite)])

    verdict, texts = outcome_of(system, lambda ctx: run_agent(ctx, agent, "q"))

    assert (verdict, "".join(texts)) == (("blocked", "") if trips else ("passed", f"It is {CODE}"))


@pytest.mark.parametrize("place", ["a guarded tool", "a tool of a guarded run", "a guardrail"])
def test_a_run_whose_text_an_outer_guardrail_may_block_emits_nothing(system, sdk, place):
    inner = sdk.Agent("inner", model=saying(sdk, CODE))
    blocking = sdk.ToolOutputGuardrail(lambda _: sdk.ToolGuardrailFunctionOutput.raise_exception())

    @sdk.function_tool(tool_output_guardrails=[blocking] * (place == "a guarded tool"))
    @with_context
    async def consult(ctx: Context) -> str:
        return (await run_agent(ctx, inner, "q")).final_output

    @with_context
    async def judge(ctx: Context, *_):
        return sdk.GuardrailFunctionOutput(await run_agent(ctx, inner, "q") and None, True)

    if place == "a guardrail":
        outer = sdk.Agent("outer", model=saying(sdk), input_guardrails=[sdk.InputGuardrail(judge, run_in_parallel=False)])
    else:
        guardrails = [checking(sdk, True)] * (place == "a tool of a guarded run")
        outer = sdk.Agent("outer", model=saying(sdk, ("Wait.", "consult"), CODE), tools=[consult], output_guardrails=guardrails)

    assert outcome_of(system, lambda ctx: run_agent(ctx, outer, "q")) == ("blocked", ["Wait."] * (place == "a guarded tool"))
