"""`run_agent` and `TrilogueSession` in an actor's method, with the SDK's real loop. Only the model is scripted.

The SDK takes seconds to import, so a fixture imports it, which keeps collection fast.
"""

import asyncio
import json
import re
import sys
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import dataclass
from types import ModuleType, SimpleNamespace
from typing import Any
from uuid import uuid4

import pytest

from example_programs import imported
from local_system.waiting import eventually
from manual import block_with
from trilogue import App, Client, Context, RetryPolicy, retried
from trilogue.client import CallFailed, ConflictingRetry, UsageError
from trilogue.client.agents.openai import TrilogueSession, run_agent, with_context
from trilogue.testing import TestSystem, at_every_crash_point

pytestmark = pytest.mark.part("programs")

DEADLINE_S = 120
app = App("agents")
bodies: list[Callable[[Context], Any]] = []
work: list[str] = []
"""The calls of models and tools, in order."""


@app.actor
@dataclass
class Host:
    @retried(RetryPolicy(attempts=2, first_delay_s=0.001))
    async def run(self, ctx: Context) -> Any:
        return await bodies[-1](ctx)


@app.actor
@dataclass
class Tally:
    total: int = 0

    def add(self, amount: int) -> int:
        self.total += amount
        return self.total


@app.on("plain")
async def plain(event, ctx):
    ctx.send("answers", (await bodies[-1](ctx)).encode())


@pytest.fixture(scope="module")
def sdk() -> Any:
    import agents
    import agents.testing

    agents.set_tracing_disabled(True)
    return agents


@pytest.fixture
def system(sdk) -> Iterator[TestSystem]:
    with TestSystem(app, timeout_s=DEADLINE_S) as started:
        yield started


def start(system: TestSystem, body: Callable[[Context], Any]) -> Any:
    work.clear()
    bodies[:] = [body]
    return system.client.actor(Host, "1").run.start()


def scripted(sdk, name: str, *calls: tuple[str, dict[str, Any]], delay: Callable[[str], float] = lambda _: 0) -> Any:
    """Return a model that makes these calls at once, and then answers with its name, the question and the tools' outputs."""

    async def respond(request):
        question = [item["content"] for item in request.input if item.get("role") == "user"][-1]
        outputs = [item["output"] for item in request.input if item.get("call_id", "").startswith(name) and "output" in item]
        await asyncio.sleep(delay(question))
        work.append(f"{name} {question} {len(outputs)}")
        if calls and not outputs:
            return [sdk.testing.function_call(*call, call_id=f"{name}-{k}") for k, call in enumerate(calls)]
        return [sdk.testing.assistant_message(f"{name}({', '.join([question, *outputs])})", item_id=uuid4().hex)]

    return sdk.testing.ScriptedModel([sdk.testing.ModelStep.respond(respond)] * 20)


def answer_of(agent: Any, question: str = "q", **options: Any) -> Callable[[Context], Any]:
    async def body(ctx: Context) -> str:
        return (await run_agent(ctx, agent, question, **options)).final_output

    return body


def values_of(handle: Any) -> list[Any]:
    values = {}
    for event in handle.events():
        event.apply(values)
    return [*values.values()]


def assert_only_unrecorded_work_was_repeated(system: TestSystem, expected: list[str], *, concurrent: int = 1) -> None:
    """A crash loses the steps that are running, and one before or after a commit of the method finds none."""
    assert set(work) == set(expected)
    is_in_step = any(point.at.endswith("_step") for point in system.crashes)
    may_repeat = concurrent if is_in_step else 0
    if concurrent == 1 and not any(point.at == "after_step" for point in system.crashes):
        may_repeat = 0
    assert len(work) - len(expected) <= may_repeat, work


def documented(app_name: str) -> ModuleType:
    module = sys.modules[f"documented_{app_name}"] = ModuleType(f"documented_{app_name}")
    exec(block_with(f'App("{app_name}")'), vars(module))
    return module


# ------------------------------------------------------------------ the manual's programs


@pytest.fixture(scope="module")
def example(sdk) -> ModuleType:
    example = imported("agent")

    async def words(text: str):
        work.append(text)
        for word in text.split():
            yield f"{word}/{work.count(text)} "  # A repeated call says something else.

    def counted(tool):
        async def invoke(context, arguments):
            work.append(tool.name)
            return await tool.on_invoke_tool(context, arguments)

        return sdk.FunctionTool(tool.name, "", tool.params_json_schema, invoke)

    example.words = words
    example.agent.tools[:2] = map(counted, example.agent.tools[:2])
    return example


@pytest.fixture
def example_system(example) -> Iterator[TestSystem]:
    with TestSystem(example.app, timeout_s=DEADLINE_S) as started:
        yield started


@at_every_crash_point
def test_the_example_repeats_no_recorded_call_and_shows_what_it_remembers(example_system, example):
    work.clear()
    chat = example_system.client.actor(example.Chat, "ann")
    handle = chat.ask.start("Where is my kettle?")
    handle.signal(next(event.value["asks"] for event in handle.events() if "asks" in (event.value or ())), True)
    answer = handle.result()

    texts = ["Let me look that up.", "The kettle cost 30 EUR. The kettle was lost.", "Your wallet now has 30 EUR."]
    assert re.sub(r"/\d", "", answer).strip() == texts[-1]
    repeated = Counter(work) - Counter([*texts, "find_order", "track_parcel"])
    assert set(work) == {*texts, "find_order", "track_parcel"}
    [point] = example_system.crashes or [SimpleNamespace(at="", name="")]
    if point.at == "after_step" and point.name.startswith("model"):
        assert repeated == {texts[int(point.name.split()[1]) - 1]: 1}
    else:
        assert repeated <= Counter(["find_order", "track_parcel"] if point.name.startswith("tool") else [])

    history = chat.history()
    kinds = [
        "message",
        *["function_call"] * 2,
        *["function_call_output"] * 2,
        "message",
        "function_call",
        "function_call_output",
    ]
    assert [item.get("type") for item in history] == [None, *kinds, "message"]
    values = values_of(handle)
    said = [item["content"][0]["text"] for item in history if item.get("type") == "message"]
    assert "".join(value.get("text", "") for value in values) == "".join(said)
    assert [[*value] for value in values if "text" not in value] == [["asks", "question"], ["decided"]]
    assert example_system.client.actor(example.Wallet, "ann").add(0) == 30


@pytest.fixture(scope="module")
def recipe() -> ModuleType:
    recipe = documented("forecasts")
    model, weather = recipe.model, recipe.weather
    recipe.model = lambda ctx, lines: work.append(f"model {len(lines)}") or model(ctx, lines)
    recipe.weather = lambda request: work.append("weather") or weather(request)
    return recipe


@at_every_crash_point
def test_the_recipe_for_other_frameworks_repeats_no_recorded_call(trilogue_system, recipe):
    work.clear()
    trilogue_system.start(recipe.app)
    assert trilogue_system.client.actor(recipe.Forecaster, "ann").ask("Coat?") == "Yes: rain in Oslo."
    assert_only_unrecorded_work_was_repeated(trilogue_system, ["model 1", "weather", "model 3"])


# ------------------------------------------------------------------ replays


def replayed(body: Callable[[Context], Any]) -> Callable[[Context], Any]:
    """Return a body that fails once after `body`, and returns the results of both attempts."""
    results = []

    async def twice(ctx: Context) -> Any:
        results.append(await body(ctx))
        if len(results) == 1:
            raise RuntimeError("once more")
        return results

    return twice


def results_of_both_attempts(system: TestSystem, body: Callable[[Context], Any]) -> Any:
    handle = start(system, replayed(body))
    system.advance(1)
    first, second = handle.result()
    assert first == second
    assert len(work) == len(set(work)), work
    return first


@at_every_crash_point
def test_parallel_agents_as_tools_keep_their_answers(system, sdk):
    is_replay = lambda: bool(system.crashes)  # noqa: E731
    expert = sdk.Agent(
        "expert", model=scripted(sdk, "expert", delay=lambda question: 0.01 * ((question == "a") != is_replay()))
    )
    model = scripted(sdk, "boss", ("ask", {"input": "a"}), ("ask", {"input": "b"}))
    handle = start(system, answer_of(sdk.Agent("boss", model=model, tools=[expert.as_tool("ask", "")])))
    assert handle.result() == "boss(q, expert(a), expert(b))"
    assert_only_unrecorded_work_was_repeated(system, ["boss q 0", "expert a 0", "expert b 0", "boss q 2"], concurrent=2)
    assert values_of(handle) == [{"text": "boss(q, expert(a), expert(b))"}]


@pytest.mark.parametrize("is_concurrent", [False, True])
def test_runs_that_begin_in_another_order_keep_their_answers(system, sdk, is_concurrent):
    agent = sdk.Agent("one", model=scripted(sdk, "m"))

    async def body(ctx):
        questions = "abc" if ctx.attempt == 1 else "cab"
        runs = [answer_of(agent, question)(ctx) for question in questions]
        answers = await asyncio.gather(*runs) if is_concurrent else [await one for one in runs]
        return dict(zip(questions, answers, strict=True))

    assert results_of_both_attempts(system, body) == {"a": "m(a)", "b": "m(b)", "c": "m(c)"}


@pytest.mark.parametrize("name", [None, "named"])
def test_a_run_with_the_time_in_its_input_is_parked(system, sdk, name):
    agent = sdk.Agent("one", model=scripted(sdk, "m"))
    body = replayed(lambda ctx: answer_of(agent, f"It is 12:0{ctx.attempt}.", name=name)(ctx))
    recorded, present = reason_for_parking(system, body).split("Recorded: ")[-1].split("Now: ")
    assert ("12:01" in recorded, "12:02" in present, len(work)) == (True, True, 1)


def after_deploy(system, old, new):
    """Run `old` until it waits for the signal "go", and then `new`. Return the call's handle."""
    system.allow_failures()
    handle = start(system, old)
    system.settle()
    bodies.append(new)
    system.start(app)
    handle.signal("go")
    system.settle()
    return handle


def asking(sdk, *questions: str, is_concurrent: bool = False, **options: Any) -> Callable[[Context], Any]:
    """Return a body that asks each question, and then waits for a signal."""

    async def body(ctx):
        runs = (answer_of(sdk.Agent("one", model=scripted(sdk, "m")), one, **options)(ctx) for one in questions)
        answers = await asyncio.gather(*runs) if is_concurrent else [await one for one in runs]
        await ctx.receive("go")
        return answers

    return body


@pytest.mark.parametrize("is_concurrent", [False, True])
@pytest.mark.parametrize(
    ("old", "new", "answered", "asked"),
    [
        ("abc", "ABC", "abc", "abc"),
        ("abc", "aBc", "abc", "abc"),
        ("ab", "b", "b", "ab"),
    ],
    ids=["all edited", "one edited", "removed"],
)
def test_a_deploy_that_is_accepted_repeats_no_run(system, sdk, old, new, answered, asked, is_concurrent):
    handle = after_deploy(system, *(asking(sdk, *one, is_concurrent=is_concurrent) for one in (old, new)))
    assert "an agent's run" in system.failures[0].error
    system.retry("Host/1", anyway=True)
    assert (handle.result(), sorted(work)) == ([f"m({one})" for one in answered], [f"m {one} 0" for one in asked])


@pytest.mark.parametrize(("old", "new"), [("ab", "B"), ("a", "ba")], ids=["removed", "added"])
def test_a_removed_or_added_run_waits_for_a_rollback(system, sdk, old, new):
    handle = after_deploy(system, asking(sdk, *old), asking(sdk, *new))
    [failure] = system.failures
    assert "the run of the agent 'one'" in failure.error
    bodies.append(asking(sdk, *old))
    system.start(app)
    assert (handle.result(), work) == ([f"m({one})" for one in old], [f"m {one} 0" for one in old])


def test_a_run_that_gains_a_name_keeps_its_record(system, sdk):
    handle = after_deploy(system, asking(sdk, "a"), asking(sdk, "a", name="first"))
    assert (handle.result(), work) == (["m(a)"], ["m a 0"])


def test_a_run_whose_instructions_are_edited_while_its_tool_waits_repeats_no_tool(system, sdk):
    @sdk.function_tool
    @with_context
    async def refund(ctx: Context) -> str:
        await ctx.once("reserve", work.append, "reserve")
        await ctx.receive("go")
        return "done"

    def version(prompt):
        return answer_of(sdk.Agent("one", instructions=prompt, model=scripted(sdk, "m", ("refund", {})), tools=[refund]))

    assert after_deploy(system, version("Be brief."), version("Be kind.")).result() == "m(q, done)"
    assert work == ["m q 0", "reserve", "m q 1"]


def waiting_agent(sdk, name, tool_name="refund"):
    @sdk.function_tool(name_override=tool_name)
    @with_context
    async def tool(ctx: Context) -> str:
        await ctx.receive("go")
        return "done"

    return sdk.Agent(name, model=scripted(sdk, name, (tool_name, {})), tools=[tool])


def test_a_run_never_gets_the_record_of_another_agent(system, sdk):
    new = answer_of(sdk.Agent("b", model=scripted(sdk, "b")))
    after_deploy(system, answer_of(waiting_agent(sdk, "a")), new)
    assert ("Now: the run of the agent 'b'" in system.failures[0].error, work) == (True, ["a q 0"])


@pytest.mark.parametrize("name", [None, "named"])
def test_a_run_that_has_lost_its_tool_waits_for_a_rollback(system, sdk, name):
    old, new = (answer_of(waiting_agent(sdk, "a", tool), name=name) for tool in ("refund", "repay"))
    handle = after_deploy(system, old, new)
    assert "keep its former tools" in system.failures[0].error
    bodies.append(old)
    system.start(app)
    assert (handle.result(), work) == ("a(q, done)", ["a q 0", "a q 1"])


def reason_for_parking(system, body) -> str:
    system.allow_failures()
    start(system, body)
    system.advance(1)
    [failure] = system.failures
    assert failure.is_parked
    return failure.error


def test_a_step_has_the_name_that_released_workers_give_it(system, sdk):
    handle = start(system, answer_of(sdk.Agent("one", model=scripted(sdk, "m"))))
    assert [event.step for event in handle.events()] == ["model 1 [0d05afdd5484b6dc-ea71951a22a6f28b]"]


def run_with(sdk, ctx: Context, model: str, *, is_missing: bool = False, **options: Any) -> Any:
    """Run one agent and input with this model. If that is missing, the run raises before its first step."""

    class Provider(sdk.ModelProvider):
        def get_model(self, name):
            if is_missing:
                raise LookupError(name)
            return scripted(sdk, name)

    return answer_of(sdk.Agent("one"), run_config=sdk.RunConfig(model=model, model_provider=Provider()), **options)(ctx)


@pytest.mark.parametrize("is_concurrent", [False, True])
@pytest.mark.parametrize("first", ["a", "b"])
def test_a_run_that_raises_before_its_first_step_takes_no_record(system, sdk, first, is_concurrent):
    async def body(ctx):
        runs = [run_with(sdk, ctx, first, is_missing=True), run_with(sdk, ctx, "b")]
        if is_concurrent:
            return (await asyncio.gather(*runs, return_exceptions=True))[1]
        with pytest.raises(LookupError):
            await runs[0]
        return await runs[1]

    assert results_of_both_attempts(system, body) == "b(q)"


def test_a_run_without_a_record_leaves_that_of_a_concurrent_run_alone(system, sdk):
    async def body(ctx):
        runs = [run_with(sdk, ctx, "a", is_missing=ctx.attempt == 1), run_with(sdk, ctx, "b")]
        return [*map(str, await asyncio.gather(*runs, return_exceptions=True))]

    handle = start(system, replayed(body))
    system.advance(1)
    assert (handle.result(), work) == ([["a", "b(q)"], ["a(q)", "b(q)"]], ["b q 0", "a q 0"])


def in_turn(sdk, *attempts: str, is_named: bool = False) -> Callable[[Context], Any]:
    """Return a body that runs one model for each letter of its attempt. A capital letter is a missing model."""

    async def body(ctx):
        answers = []
        for letter in attempts[ctx.attempt - 1]:
            with suppress(LookupError):
                model = letter.lower()
                answers.append(await run_with(sdk, ctx, model, is_missing=letter != model, name=model if is_named else None))
        return answers

    return replayed(body)


@pytest.mark.parametrize("attempts", [("a", "ba"), ("Ab", "ab")], ids="-".join)
def test_a_record_that_goes_to_a_run_with_another_model_parks_the_call(system, sdk, attempts):
    assert "needs a name" in reason_for_parking(system, in_turn(sdk, *attempts))
    assert work == [f"{model} q 0" for model in attempts[0] if model.islower()]


@pytest.mark.parametrize(
    ("attempts", "is_named", "answers", "asked"),
    [
        (("ab", "ba"), True, "ba", "ab"),
        (("ab", "ba"), False, "ba", "ab"),
        (("a", "bb"), False, "ab", "ab"),
        (("aa", "ba"), False, "aa", "aa"),
        (("a", "Aa"), False, "a", "a"),
    ],
    ids=["names", "swapped", "deploy", "deploy of one run", "repetition"],
)
def test_runs_keep_their_records_despite_other_models(system, sdk, attempts, is_named, answers, asked):
    handle = start(system, in_turn(sdk, *attempts, is_named=is_named))
    system.advance(1)
    assert (handle.result()[1], work) == ([f"{model}(q)" for model in answers], [f"{model} q 0" for model in asked])


def test_runs_with_equal_inputs_are_told_apart_by_their_sessions(system, sdk):
    agent = sdk.Agent("one", model=scripted(sdk, "m"))

    async def body(ctx):
        async with Client() as client:
            users = ["ann", "bob"][:: 1 if ctx.attempt == 1 else -1]
            return [await answer_of(agent, session=TrilogueSession(user, client))(ctx) for user in users]

    handle = start(system, replayed(body))
    system.advance(1)
    assert (len(handle.result()), len(work)) == (2, 2)


def test_handoffs_guardrails_and_named_models_are_replayed(system, sdk):
    @sdk.input_guardrail
    async def polite(context, agent, input):
        verdict = await sdk.Runner.run(sdk.Agent("judge", model=scripted(sdk, "judge")), input)
        return sdk.GuardrailFunctionOutput(verdict.final_output, False)

    def check(name):
        work.append(name)
        return object()  # No step can store this.

    @sdk.function_tool(tool_input_guardrails=[sdk.ToolInputGuardrail(lambda _: sdk.ToolGuardrailFunctionOutput(check("in")))])
    def look() -> Any:
        return check("look")

    class Provider(sdk.ModelProvider):
        def get_model(self, name):
            return scripted(sdk, name, ("look", {}))

    output_guardrail = sdk.OutputGuardrail(lambda *_: sdk.GuardrailFunctionOutput(check("out"), False))
    last = sdk.Agent("last", model="named", tools=[look], output_guardrails=[output_guardrail])
    middle = sdk.Agent("middle", model=scripted(sdk, "middle", ("transfer_to_last", {})), handoffs=[sdk.handoff(last)])
    model = scripted(sdk, "first", ("transfer_to_middle", {}))
    first = sdk.Agent("first", model=model, handoffs=[middle], input_guardrails=[polite])
    last.handoffs.append(first)

    async def body(ctx):
        result = await run_agent(ctx, first, "q", run_config=sdk.RunConfig(model_provider=Provider()))
        assert result.last_agent is last
        return [
            result.final_output,
            result.input_guardrail_results[0].output.output_info,
            result.context_wrapper.usage.requests,
        ]

    answer, verdict, requests = results_of_both_attempts(system, body)
    assert (answer[:22], verdict, requests) == ("named(q, <object objec", "judge(q)", 4)
    assert sorted(work) == ["first q 0", "in", "judge q 0", "look", "middle q 0", "named q 0", "named q 1", "out"]


def test_a_tripwire_is_replayed_without_asking_the_guardrail_again(system, sdk):
    guardrail = sdk.InputGuardrail(lambda *_: sdk.GuardrailFunctionOutput(work.append("check"), len(work) == 1))
    agent = sdk.Agent("one", model=scripted(sdk, "m", delay=lambda _: 1000), input_guardrails=[guardrail])

    async def body(ctx):
        try:
            return await answer_of(agent)(ctx)
        except sdk.InputGuardrailTripwireTriggered:
            return "tripped"

    assert (results_of_both_attempts(system, body), work) == ("tripped", ["check"])


def test_a_guardrail_with_a_context_can_await_an_actor(system, sdk):
    @sdk.input_guardrail
    @with_context
    async def quota(ctx: Context, wrapper, agent, input):
        return sdk.GuardrailFunctionOutput(None, await ctx.actor(Tally, "quota").add(1) > 1)

    agent = sdk.Agent("one", model=scripted(sdk, "m"), input_guardrails=[quota])
    assert results_of_both_attempts(system, answer_of(agent)) == "m(q)"


def test_the_text_of_a_failed_model_call_is_discarded_when_the_sdk_retries_it(system, sdk):
    async def breaks(_):
        work.append("breaks")
        yield SimpleNamespace(type="response.output_text.delta", delta="lost")
        raise ConnectionError

    model = sdk.testing.ScriptedModel([sdk.testing.ModelStep.stream(breaks), [sdk.testing.assistant_message("kept")]])
    retry = sdk.ModelRetrySettings(max_retries=1, backoff={"initial_delay": 0.001}, policy=lambda _: True)
    agent = sdk.Agent("one", model=model, model_settings=sdk.ModelSettings(retry=retry))
    assert results_of_both_attempts(system, answer_of(agent)) == "kept"
    assert values_of(system.client.actor(Host, "1").run.handle(1)) == [{"text": "kept"}]


def test_a_streamed_agent_as_a_tool_is_replayed(system, sdk):
    tool = sdk.Agent("expert", model=scripted(sdk, "expert")).as_tool("ask", "", on_stream=lambda event: None)
    boss = sdk.Agent("boss", model=scripted(sdk, "boss", ("ask", {"input": "a"})), tools=[tool])
    assert results_of_both_attempts(system, answer_of(boss)) == "boss(q, expert(a))"


def test_a_streamed_agent_as_a_tool_counts_its_failed_tries_in_a_replay(system, sdk):
    async def fail(_):
        raise ConnectionError

    model = sdk.testing.ScriptedModel([sdk.testing.ModelStep.respond(fail), [sdk.testing.assistant_message("kept")]])
    retry = sdk.ModelRetrySettings(max_retries=1, backoff={"initial_delay": 0.001}, policy=lambda _: True)
    expert = sdk.Agent("expert", model=model, model_settings=sdk.ModelSettings(retry=retry))
    tool = expert.as_tool("ask", "", on_stream=lambda event: None)
    boss = sdk.Agent("boss", model=scripted(sdk, "boss", ("ask", {"input": "a"})), tools=[tool])

    async def body(ctx):
        return (await run_agent(ctx, boss, "q")).context_wrapper.usage.requests

    assert results_of_both_attempts(system, body) == 4


def test_a_plain_handler_runs_an_agent_durably(system, sdk):
    work.clear()
    bodies[:] = [answer_of(sdk.Agent("one", model=scripted(sdk, "m")))]
    system.crash("before_commit", session="plain")
    system.client.send("plain", b"")
    system.settle()
    assert ([one.body for one in system.client.history("answers")], work, len(system.crashes)) == ([b"m(q)"], ["m q 0"], 1)


def test_a_tool_can_run_an_agent_itself(system, sdk):
    @sdk.function_tool
    @with_context
    async def ask(ctx: Context, question: str) -> str:
        return await answer_of(sdk.Agent("expert", model=scripted(sdk, "expert")), question)(ctx)

    boss = sdk.Agent("boss", model=scripted(sdk, "boss", ("ask", {"question": "a"})), tools=[ask])
    assert results_of_both_attempts(system, answer_of(boss)) == "boss(q, expert(a))"
    assert len(work) == 3


def test_mcp_tools_and_custom_tools_are_replayed(system, sdk):
    from agents.mcp import MCPServer
    from mcp.types import CallToolResult, TextContent, Tool
    from openai.types.responses import ResponseCustomToolCall

    class Server(MCPServer):
        name = "server"
        connect = cleanup = list_prompts = get_prompt = None

        async def list_tools(self, *_, **__):
            return [Tool(name="remote", inputSchema={"type": "object", "properties": {}})]

        async def call_tool(self, *_, **__):
            work.append("remote")
            return CallToolResult(content=[TextContent(type="text", text="far")])

    custom = ResponseCustomToolCall(type="custom_tool_call", call_id="b", name="custom", input="near")
    script = [[sdk.testing.function_call("remote", {}, call_id="a"), custom], [sdk.testing.assistant_message("done")]]
    tool = sdk.CustomTool("custom", "", lambda _, text: work.append("custom") or text)
    agent = sdk.Agent("one", model=sdk.testing.ScriptedModel(script), tools=[tool], mcp_servers=[Server()])

    async def body(ctx):
        return [item["output"] for item in (await run_agent(ctx, agent, "q", stream=False)).to_input_list() if "output" in item]

    assert results_of_both_attempts(system, body) == [[{"type": "input_text", "text": "far"}], "near"]
    assert sorted(work) == ["custom", "remote"]


def test_a_failure_that_the_model_has_seen_is_replayed(system, sdk):
    @sdk.function_tool(failure_error_function=lambda _, error: repr(error))
    def fails() -> str:
        work.append("fails")
        raise KeyError("kettle")

    agent = sdk.Agent("one", model=scripted(sdk, "m", ("fails", {})), tools=[fails])

    async def body(ctx):
        return (await run_agent(ctx, agent, "q")).to_input_list()[2]["output"]

    assert results_of_both_attempts(system, body) == "KeyError('kettle')"


def test_a_failure_that_ends_the_run_is_retried_with_the_method(system, sdk):
    @sdk.function_tool(failure_error_function=None)
    def flaky() -> str:
        work.append("flaky")
        assert work.count("flaky") > 1
        return "ok"

    handle = start(system, answer_of(sdk.Agent("one", model=scripted(sdk, "m", ("flaky", {})), tools=[flaky])))
    system.advance(1)
    assert (handle.result(), work) == ("m(q, ok)", ["m q 0", "flaky", "flaky", "m q 1"])


@pytest.mark.parametrize("api", ["OpenAIResponsesModel", "OpenAIChatCompletionsModel"])
def test_the_sdks_own_models_stream_and_are_replayed(system, sdk, api):
    import openai

    httpx = sys.modules[openai.DefaultAsyncHttpxClient.__mro__[1].__module__.partition(".")[0]]
    content = [{"type": "output_text", "text": "At nine.", "annotations": []}]
    message = {"type": "message", "id": "m", "role": "assistant", "status": "completed", "content": content, "novel": 1}
    response = {"id": "r", "output": [message], "usage": {"input_tokens": 3, "output_tokens": 2, "total_tokens": 5}}
    events = [{"type": "response.output_text.delta", "delta": text} for text in ("At ", "nine.")]
    events.append({"type": "response.completed", "response": response})
    if "Chat" in api:
        events = [{"id": "c", "choices": [{"index": 0, "delta": {"content": text}}]} for text in ("At ", "nine.")]
        usage = {"prompt_tokens": 3, "completion_tokens": 2, "total_tokens": 5}
        events.append({"id": "c", "choices": [{"index": 0, "delta": {}, "finish_reason": "stop"}], "usage": usage})

    def serve(request):
        work.append("request")
        text = "".join(f"data: {json.dumps(event)}\n\n" for event in events)
        return httpx.Response(200, text=text, headers={"content-type": "text/event-stream"})

    transport = httpx.AsyncClient(transport=httpx.MockTransport(serve))
    client = openai.AsyncOpenAI(api_key="none", base_url="http://127.0.0.1/v1", http_client=transport)
    agent = sdk.Agent("one", model=getattr(sdk, api)("model", client))

    async def body(ctx):
        result = await run_agent(ctx, agent, "q")
        return [result.final_output, result.context_wrapper.usage.total_tokens, result.to_input_list()]

    assert results_of_both_attempts(system, body)[:2] == ["At nine.", 5]
    assert values_of(system.client.actor(Host, "1").run.handle(1)) == [{"text": "At "}, {"text": "nine."}]


@pytest.mark.parametrize("stream", [False, True])
def test_a_model_that_cannot_stream_emits_its_whole_text_unless_streaming_is_off(system, sdk, stream):
    model = scripted(sdk, "m")

    def stream_response(*_, **__):
        raise NotImplementedError

    model.stream_response = stream_response
    handle = start(system, answer_of(sdk.Agent("one", model=model), stream=stream))
    assert (handle.result(), values_of(handle)) == ("m(q)", [{"text": "m(q)"}] * stream)


# ------------------------------------------------------------------ waits, stops and mistakes


def approving(sdk, unwound: list[str], *, is_nested: bool = False) -> Any:
    """Return an agent with two tool calls that each wait for an approval, and one that fails."""

    @sdk.function_tool
    @with_context
    async def pay(ctx: Context, who: str) -> str:
        try:
            if not await ctx.receive(f"approve {who}", bool):
                return "refused"
        except asyncio.CancelledError:
            await ctx.once("undo", work.append, f"undo {who}")
            raise
        except BaseException:
            unwound.append(who)
            raise
        await ctx.sleep("cooling off", 3600)
        await ctx.once("pay", work.append, f"pay {ctx.key}")
        return str(await ctx.actor(Tally, who).add(1))

    @sdk.function_tool(failure_error_function=lambda *_: "failed")
    async def fails() -> str:
        work.append("fails")
        raise OSError

    model = scripted(sdk, "m", ("pay", {"who": "a"}), ("pay", {"who": "b"}), ("fails", {}))
    agent = sdk.Agent("one", model=model, tools=[pay, fails])
    boss = sdk.Agent("boss", model=scripted(sdk, "boss", ("ask", {"input": "q"})), tools=[agent.as_tool("ask", "")])
    return boss if is_nested else agent


@pytest.mark.parametrize("is_nested", [False, True])
def test_a_call_is_suspended_while_its_tools_wait_and_each_has_its_own_steps(system, sdk, is_nested, caplog):
    unwound: list[str] = []
    system.replays = False  # The test counts how often the tools unwind.
    handle = start(system, answer_of(approving(sdk, unwound, is_nested=is_nested)))
    eventually(lambda: len(unwound) == 2, DEADLINE_S, "the call is suspended")
    handle.signal("approve b", True)
    handle.signal("approve a", True)
    system.settle()
    assert not any(one.startswith("pay") for one in work)
    system.advance(hours=1)
    assert "m(q, 1, 1, failed)" in handle.result()
    assert len(work) == len(set(work)) == 5 + 2 * is_nested
    assert [one.message for one in caplog.records if one.name == "asyncio"] == []


@pytest.mark.parametrize("is_nested", [False, pytest.param(True, marks=pytest.mark.long)])
@at_every_crash_point
def test_a_stop_ends_the_run_after_its_tools_have_compensated(system, sdk, is_nested):
    unwound: list[str] = []
    handle = start(system, answer_of(approving(sdk, unwound, is_nested=is_nested)))
    system.settle()
    assert handle.cancel(running=True)
    with pytest.raises(CallFailed) as raised:
        handle.result()
    assert raised.value.type_name == "CallCancelled"
    assert set(work) - {"boss q 0"} == {"m q 0", "fails", "undo a", "undo b"}


@pytest.mark.parametrize("is_branch", [False, True])
def test_a_shield_lets_a_call_be_suspended_only_if_it_stands_for_a_branch(system, is_branch):
    async def wait(ctx):
        return await ctx.receive("go", int)

    async def body(ctx):
        work.append("begun")
        waiting, other = asyncio.create_task(wait(ctx)), asyncio.get_running_loop().create_future()
        waiting.add_done_callback(lambda _: other.set_result(None))
        await asyncio.shield(waiting if is_branch else other)
        return await waiting

    system.replays = False  # The test counts the attempts.
    handle = start(system, body)
    system.advance(60)
    handle.signal("go", 7)
    assert (handle.result(), len(work)) == (7, 1 + is_branch)


def test_a_stop_cancels_a_model_call(system, sdk):
    model = scripted(sdk, "m", delay=lambda _: work.append("begun") or 1e6)
    handle = start(system, answer_of(sdk.Agent("one", model=model)))
    eventually(lambda: work, DEADLINE_S, "the model is called")
    handle.cancel(running=True)
    with pytest.raises(CallFailed) as raised:
        handle.result()
    assert raised.value.type_name == "CallCancelled"
    assert work == ["begun"]


def failure_of(system: TestSystem, body: Callable[[Context], Any]) -> str:
    handle = start(system, body)
    system.advance(1)
    with pytest.raises(CallFailed) as raised:
        handle.result()
    return str(raised.value)


def test_a_mistake_in_a_tool_fails_the_call_and_the_model_never_sees_it(system, sdk):
    @sdk.function_tool
    async def waits(wrapper: sdk.RunContextWrapper) -> str:
        return await wrapper.context.receive("approval", str)

    inner = sdk.Agent("one", model=scripted(sdk, "m", ("waits", {})), tools=[waits])
    boss = sdk.Agent("boss", model=scripted(sdk, "boss", ("ask", {"input": "q"})), tools=[inner.as_tool("ask", "")])
    assert "ctx.receive in a step" in failure_of(system, lambda ctx: run_agent(ctx, boss, "q", context=ctx))
    assert work == ["boss q 0", "m q 0"]


def test_two_tool_calls_cannot_wait_for_the_same_signal(system, sdk):
    @sdk.function_tool
    @with_context
    async def pay(ctx: Context, who: str) -> str:
        return str(await ctx.receive("approval", bool))

    agent = sdk.Agent("one", model=scripted(sdk, "m", ("pay", {"who": "a"}), ("pay", {"who": "b"})), tools=[pay])
    system.allow_failures()
    handle = start(system, answer_of(agent))
    system.advance(1)
    assert work == ["m q 0"]
    with pytest.raises(CallFailed, match="the signal name 'approval' was already used"):
        handle.result()


@pytest.mark.parametrize(
    "refused", ["SQLiteSession", "LocalShellTool", "skills", "Lazy", "outside `ctx.once`", "Context first"]
)
def test_what_a_replay_could_not_repeat_is_refused_before_any_model_call(system, sdk, refused):
    agent = sdk.Agent("one", model=scripted(sdk, "m"))
    body = {
        "SQLiteSession": lambda ctx: run_agent(ctx, agent, "q", session=sdk.SQLiteSession("id")),
        "LocalShellTool": answer_of(agent.clone(tools=[sdk.LocalShellTool(executor=str)])),
        "skills": answer_of(
            agent.clone(handoffs=[sdk.Agent("two", skills=[sdk.Skill("tea", description="Tea", markdown="Brew.")])])
        ),
        "Lazy": answer_of(agent.clone(instructions=sdk.Lazy(lambda: "Be brief."))),
        "outside `ctx.once`": lambda ctx: ctx.once("run", run_agent, ctx, agent, "q"),
        "Context first": lambda ctx: run_agent(agent, ctx, "q"),
    }[refused]
    assert (refused in failure_of(system, body), work) == (True, [])


def test_an_ordinary_tool_that_changes_the_actor_fails_the_call(sdk):
    notes = App("notes")

    @notes.actor
    @dataclass
    class Assistant:
        note: str = ""

        @retried(RetryPolicy(attempts=1))
        async def run(self, ctx: Context) -> str:
            @sdk.function_tool
            def remember(text: str) -> str:
                self.note = text
                return "noted"

            agent = sdk.Agent(name="a", tools=[remember], model=scripted(sdk, "a", ("remember", {"text": "tea"})))
            return (await run_agent(ctx, agent, "q")).final_output

    with TestSystem(notes, timeout_s=DEADLINE_S) as system, pytest.raises(CallFailed, match="has changed the state"):
        system.client.actor(Assistant, "1").run()


def test_with_context_names_the_usual_mistakes(sdk):
    async def lacks(amount: int) -> None: ...

    async def takes(ctx: Context) -> None: ...

    with pytest.raises(UsageError, match="first parameter of lacks"):
        with_context(lacks)
    with pytest.raises(UsageError, match="below @function_tool"):
        with_context(sdk.function_tool(lacks))
    with pytest.raises(UsageError, match="under `run_agent`"):
        asyncio.run(with_context(takes)())


# ------------------------------------------------------------------ the history in a session


def contents_of(system: TestSystem) -> list[str]:
    items = asyncio.run(TrilogueSession("talk", system.client).get_items())
    return [one["content"] if isinstance(one["content"], str) else one["content"][0]["text"] for one in items]


@at_every_crash_point
def test_a_session_has_each_turn_once(system, sdk):
    agent = sdk.Agent("one", model=(model := scripted(sdk, "m")))

    async def body(ctx):
        async with Client() as client:
            for question in "ab":
                await run_agent(ctx, agent, question, session=TrilogueSession("talk", client))

    start(system, body).result()
    assert contents_of(system) == ["a", "m(a)", "b", "m(b)"]
    assert {len(call.input) for call in model.calls} == {1, 3}


@pytest.mark.long
@at_every_crash_point
def test_a_session_pops_and_stores_large_items_once(system):
    large = {"role": "user", "content": "x" * 600_000}

    async def body(ctx):
        async with Client() as client:
            session = TrilogueSession("talk", client)
            await session.clear_session()
            await session.add_items([large, {"role": "user", "content": "popped"}])
            return await session.pop_item()

    assert start(system, body).result()["content"] == "popped"
    assert contents_of(system) == [large["content"]]


@pytest.mark.parametrize("is_automatic", [False, True])
def test_a_replay_keeps_the_summary_of_a_compacted_session(system, sdk, is_automatic):
    async def compact(**_):
        return SimpleNamespace(output=[{"role": "user", "content": "summary"}], usage=None)

    async def body(ctx):
        async with Client() as client:
            session = sdk.memory.OpenAIResponsesCompactionSession(
                "talk",
                TrilogueSession("talk", client),
                client=SimpleNamespace(responses=SimpleNamespace(compact=compact)),
                compaction_mode="input",
                should_trigger_compaction=lambda _: is_automatic,
            )
            await run_agent(ctx, sdk.Agent("one", model=scripted(sdk, "m")), "a", session=session)
            if not is_automatic:
                await session.run_compaction({"force": True})
            await session.add_items([{"role": "user", "content": "later"}])

    results_of_both_attempts(system, body)
    assert contents_of(system) == ["summary", "later"]


def test_after_a_conflict_the_next_attempt_appends_behind_the_other_writer(system):
    async def other_writes():
        async with Client() as client:
            await TrilogueSession("talk", client).add_items([{"role": "user", "content": "other"}])

    async def body(ctx):
        async with Client() as client:
            await (session := TrilogueSession("talk", client)).get_items()
            await ctx.once("other", other_writes)
            try:
                await session.add_items([{"role": "user", "content": "own"}])
            except ConflictingRetry:
                work.append("conflict")
                raise

    handle = start(system, body)
    system.advance(1)
    handle.result()
    assert (work, contents_of(system)) == (["conflict"], ["other", "own"])
