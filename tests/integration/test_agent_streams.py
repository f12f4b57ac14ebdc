"""`run_agent` gives what `Runner.run` gives, with OpenAI's real client and a server on loopback that fails on request."""

import asyncio
from dataclasses import dataclass

import pytest

from local_system.waiting import eventually
from model_server import ANSWER, TOKENS, model_server
from trilogue import App, Context
from trilogue.client.agents.openai import run_agent
from trilogue.testing import TestSystem

pytestmark = pytest.mark.part("programs")

DEADLINE_S = 120
CHAT, RESPONSES = APIS = ["OpenAIChatCompletionsModel", "OpenAIResponsesModel"]
app = App("streams")
bodies = []
seen = []
"""The outcome of each attempt."""


@app.actor
@dataclass
class Guide:
    async def run(self, ctx: Context) -> list:
        outcome = await bodies[-1](ctx)
        seen.append(outcome)
        await ctx.sleep("until the replay", 3600)
        return outcome


@pytest.fixture(scope="module")
def sdk():
    import agents

    agents.set_tracing_disabled(True)
    return agents


@pytest.fixture
def server():
    with model_server() as started:
        yield started


@dataclass
class Asked:
    outcome: list
    text: str
    streamed: list[bool]


async def outcome_of(run):
    try:
        result = await run
    except Exception as error:
        return [type(error).__name__]
    usage = result.context_wrapper.usage
    return [result.final_output, usage.total_tokens, usage.requests, [one.total_tokens for one in usage.request_usage_entries]]


@pytest.fixture
def ask(sdk, server):
    """Return a function that runs an agent and replays the run, or else passes it to `Runner.run`."""
    import openai

    def ask(api, faults, *, is_durable=True, max_retries=2, wrap=lambda model: model, **settings):
        async def body(ctx):
            async with openai.AsyncOpenAI(base_url=server.url, api_key="none", max_retries=max_retries) as client:
                model = wrap(getattr(sdk, api)("model", client))
                agent = sdk.Agent("guide", model=model, model_settings=sdk.ModelSettings(**settings))
                return await outcome_of(run_agent(ctx, agent, "Where?") if is_durable else sdk.Runner.run(agent, "Where?"))

        server.faults[:], server.requests[:], bodies[:], seen[:] = faults, [], [body], []
        values = {}
        if is_durable:
            with TestSystem(app, timeout_s=DEADLINE_S, replays=False) as system:
                handle = system.client.actor(Guide, "1").run.start()
                eventually(lambda: seen, DEADLINE_S, "the run ends")
                system.advance(hours=2)
                assert seen == [handle.result()] * 2
                for event in handle.events():
                    event.apply(values)
        outcome = seen[0] if is_durable else asyncio.run(body(None))
        return Asked(
            outcome, "".join(one["text"] for one in values.values()), [bool(one.get("stream")) for one in server.requests]
        )

    return ask


WHOLE = [ANSWER, TOKENS, 1, [TOKENS]]


@pytest.mark.parametrize("api", APIS)
def test_a_stream_has_the_answer_and_the_usage_of_a_whole_response(ask, api):
    assert ask(api, [], is_durable=False).outcome == WHOLE
    assert ask(api, []) == Asked(WHOLE, ANSWER, [True])


@pytest.mark.parametrize("api", APIS)
@pytest.mark.parametrize("fault", ["cut", "cut at once"])
def test_a_broken_stream_is_repeated_and_its_text_is_discarded(ask, api, fault):
    assert ask(api, [fault]) == Asked(WHOLE, ANSWER, [True, True])


def test_a_connection_may_break_after_the_whole_response(ask):
    assert ask(RESPONSES, ["cut at the end"]) == Asked(WHOLE, ANSWER, [True])


@pytest.mark.parametrize(
    ("api", "fault"),
    [
        *((api, fault) for api in APIS for fault in ["short", "split character", "error", "no streams"]),
        (CHAT, "short with end mark"),
        (CHAT, "no usage"),
    ],
)
def test_the_whole_response_replaces_a_stream_that_ends_early_or_is_refused(ask, api, fault):
    assert ask(api, [fault]) == Asked(WHOLE, ANSWER, [True, False])


@pytest.mark.parametrize("api", APIS)
def test_half_an_answer_is_an_error_if_no_retry_is_allowed(ask, api):
    asked = ask(api, ["short"], max_retries=0)
    assert (asked.outcome, asked.streamed) == (["ModelBehaviorError"], [True])


@pytest.mark.parametrize(
    ("api", "faults", "options", "error"),
    [
        (CHAT, ["cut", "cut"], {"max_retries": 1}, "APIConnectionError"),
        (RESPONSES, ["cut"], {"max_retries": 0}, "APIConnectionError"),
        (RESPONSES, ["busy", "cut"], {"max_retries": 1}, "APIConnectionError"),
        (RESPONSES, ["cut"], {"retry": {"max_retries": 0}}, "APIConnectionError"),
        (CHAT, ["busy"] * 3, {}, "RateLimitError"),
        (CHAT, ["invalid"], {}, "BadRequestError"),
        (RESPONSES, ["failed"], {}, "ModelBehaviorError"),
        (RESPONSES, ["incomplete"], {}, "ModelBehaviorError"),
        (RESPONSES, ["mislabelled"], {}, "ModelBehaviorError"),
    ],
)
def test_a_run_fails_like_the_sdks_own_after_as_many_requests(ask, api, faults, options, error):
    for is_durable in (False, True):
        asked = ask(api, faults, is_durable=is_durable, **options)
        assert (asked.outcome, len(asked.streamed)) == ([error], len(faults))


def test_a_replay_counts_the_usage_of_the_tries_that_the_sdk_has_repeated(ask, sdk):
    retry = sdk.ModelRetrySettings(max_retries=2, backoff={"initial_delay": 0.001}, policy=lambda _: True)
    plain = ask(RESPONSES, ["incomplete", "invalid"], is_durable=False, retry=retry).outcome
    assert plain == [ANSWER, 2 * TOKENS, 3, [TOKENS, 0, TOKENS]]
    assert ask(RESPONSES, ["incomplete", "invalid"], retry=retry) == Asked(plain, ANSWER, [True] * 3)


def test_a_model_within_another_one_is_checked_and_repeated_too(ask, sdk):
    class Outer(sdk.Model):
        def __init__(self, inner):
            self.inner = inner

        async def get_response(self, **options):
            return await self.inner.get_response(**options)

        def stream_response(self, **options):
            return self.inner.stream_response(**options)

    assert ask(CHAT, ["cut", "short"], wrap=Outer) == Asked(WHOLE, ANSWER, [True, True, False])


@pytest.mark.parametrize("settings", [{"include_usage": False}, {"extra_args": {"stream_options": {"include_usage": False}}}])
def test_the_users_own_stream_options_stay(ask, settings):
    assert ask(CHAT, [], **settings) == Asked([ANSWER, 0, 1, []], ANSWER, [True])


def test_the_sdk_still_has_the_private_names_that_only_some_objects_carry(sdk):
    from openai.types.responses import ResponseCompletedEvent

    from trilogue.durable.agents.openai_models import _control_of
    from trilogue.durable.agents.openai_runner import setup_of

    event = sdk.Model.with_turn_decision(ResponseCompletedEvent.model_construct(type="response.completed"), end_turn=False)
    assert _control_of(event).end_turn is False
    config = sdk.RunConfig(model_provider=sdk.OpenAIProvider(base_url="http://127.0.0.1/unused"))
    assert "127.0.0.1/unused" in setup_of(sdk.Agent("guide"), {"run_config": config})
