"""LangGraph and the OpenAI Agents SDK store their threads in a real system. Only the model is scripted.

The libraries take seconds to import, so each test imports them itself, which keeps collection fast.
"""

import asyncio
import contextlib
import json
import operator
import os
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from types import SimpleNamespace
from typing import Annotated, Any, TypedDict
from uuid import uuid4

import msgpack
import pytest

from local_system.bare import PATIENCE_S, TOKEN, BareSystem, serving
from manual import block_with
from trilogue.actors.protocol.retention_policy import RetentionPolicy
from trilogue.client import Client, ConflictingRetry, SyncClient, Unavailable, UsageError
from trilogue.client.agents.openai import TrilogueSession
from trilogue.client.direct.write_requests import Writes

pytestmark = [pytest.mark.part("programs"), pytest.mark.environments("lowest-extras", "newest"), pytest.mark.starts_first]

LARGE = "x" * 1_300_000
DURABILITIES = pytest.mark.parametrize("durability", ["sync", "async", "exit"])


@pytest.fixture(scope="module")
def bare(tmp_path_factory: pytest.TempPathFactory) -> Iterator[BareSystem]:
    with serving(tmp_path_factory.mktemp("agents")) as system:
        yield system


@pytest.fixture
def client(bare: BareSystem) -> Iterator[SyncClient]:
    with SyncClient("test", address=",".join(bare.addresses), token=TOKEN, connect_timeout_s=PATIENCE_S) as opened:
        yield opened


@pytest.fixture
def name() -> str:
    return uuid4().hex


@pytest.fixture
def thread(name: str) -> Any:
    return {"configurable": {"thread_id": name}}


@pytest.fixture
def seqs_read(monkeypatch: pytest.MonkeyPatch) -> list[int]:
    seqs, history = list[int](), Client.history

    async def noting(*arguments: Any) -> Any:
        messages = await history(*arguments)
        seqs.extend(message.seq for message in messages)
        return messages

    monkeypatch.setattr(Client, "history", noting)
    return seqs


def stored(client: SyncClient, session: str) -> bytes:
    return b"".join(message.body for message in client.history(session, last=1000))


# ------------------------------------------------------------------ LangGraph


class State(TypedDict):
    said: Annotated[list[str], operator.add]


def state_of_deltas() -> Any:
    from langgraph.channels import DeltaChannel

    class Deltas(TypedDict):
        said: Annotated[list[str], DeltaChannel(lambda old, writes: sum(writes, old), snapshot_frequency=5)]

    return Deltas


def saver_on(client: Client | SyncClient, **options: Any) -> Any:
    from trilogue.client.agents.langgraph import TrilogueSaver

    return TrilogueSaver(client, **options)


def graph_of(saver: Any, *branches: Callable[[], str], state: Any = State) -> Any:
    """Build a graph whose branches run in parallel, each appending one string to the state."""
    from langgraph.graph import START, StateGraph

    builder = StateGraph(state)
    for k, branch in enumerate(branches or [lambda: "ok"]):
        builder.add_node(f"branch-{k}", lambda _, branch=branch: {"said": [branch()]}).add_edge(START, f"branch-{k}")
    return builder.compile(checkpointer=saver)


def nested(*branches: Callable[[], str]) -> Callable[[], str]:
    subgraph = graph_of(None, *branches)
    return lambda: "+".join(subgraph.invoke({"said": []})["said"])


def ask() -> str:
    from langgraph.types import interrupt

    return str(interrupt("well?"))


def resume(answer: str) -> Any:
    from langgraph.types import Command

    return Command(resume=answer)


def apart(call: Callable[..., Any], *arguments: Any) -> str:
    """Run the call in another thread, outside the context of the running graph."""
    with ThreadPoolExecutor(1) as pool:
        pool.submit(call, *arguments).result()
    return "outdated"


def test_saver_passes_the_conformance_suite(bare: BareSystem) -> None:
    from langgraph.checkpoint.conformance import checkpointer_test, validate

    @checkpointer_test(name="trilogue")
    async def saver() -> Any:
        async with bare.client("test") as client:
            yield saver_on(client)

    results = asyncio.run(validate(saver)).results
    print({name: f"{one.tests_passed}/{one.tests_passed + one.tests_failed}" for name, one in results.items()})
    assert [failure for one in results.values() for failure in one.failures] == []
    assert {name for name, one in results.items() if not one.passed} == {"delete_for_runs"}


@DURABILITIES
@pytest.mark.parametrize("kind", ["invoke", "ainvoke", "ainvoke with a SyncClient"])
def test_another_saver_resumes_a_graph_without_repeating_its_parallel_branches(
    bare: BareSystem, client: SyncClient, thread: Any, kind: str, durability: str
) -> None:
    branches = ["outer"].pop, nested(["inner"].pop, ask), nested(["beside"].pop)  # Each `pop` fails if it runs twice.

    async def turn(given: Any) -> Any:
        async with bare.client("test") as own:
            graph = graph_of(saver_on(own if kind == "ainvoke" else client), *branches)
            if kind == "invoke":
                return graph.invoke(given, thread, durability=durability)
            return await graph.ainvoke(given, thread, durability=durability)

    assert "__interrupt__" in asyncio.run(turn({"said": ["hi"]}))
    assert asyncio.run(turn(resume("yes"))) == {"said": ["hi", "outer", "inner+yes", "beside"]}
    assert [*thread["configurable"]] == ["thread_id"]


@DURABILITIES
@pytest.mark.parametrize("deltas", [False, True])
def test_pruning_keeps_the_state_of_a_thread_written_by_two_savers(
    client: SyncClient, thread: Any, name: str, deltas: bool, durability: str
) -> None:
    graphs = [graph_of(saver_on(client), nested(), state=state_of_deltas() if deltas else State) for _ in range(2)]
    for k in range(4):
        graphs[k % 2].invoke({"said": [str(k)]}, thread, durability=durability)
    before = len(stored(client, f"langgraph/{name}"))
    saver_on(client).prune([name])
    assert len(stored(client, f"langgraph/{name}")) < before
    assert "".join(graphs[0].invoke({"said": ["4"]}, thread)["said"]) == "0ok1ok2ok3ok4ok"


def test_reading_a_delta_channel_raises_if_earlier_checkpoints_were_trimmed(client: SyncClient, thread: Any, name: str) -> None:
    graph = graph_of(saver_on(client), state=state_of_deltas())
    graph.invoke({"said": ["1"]}, thread)
    head = client.heads([f"langgraph/{name}"])[f"langgraph/{name}"]
    graph.invoke({"said": ["2"]}, thread)
    client.trim(f"langgraph/{name}", before=head + 1)
    with pytest.raises(UsageError, match="has lost checkpoints"):
        graph.get_state(thread)


@pytest.mark.parametrize("shared", [False, True])
@pytest.mark.parametrize("earlier_turns", [0, 1])
@pytest.mark.parametrize("durability", ["sync", "exit"])
def test_graph_run_is_refused_after_another_run_wrote_to_its_thread(
    client: SyncClient, thread: Any, name: str, shared: bool, earlier_turns: int, durability: str
) -> None:
    saver = saver_on(client)
    other = graph_of(saver if shared else saver_on(client))
    for _ in range(earlier_turns):
        other.invoke({"said": ["earlier"]}, thread)

    def overtake() -> None:
        while True:
            try:
                return other.invoke({"said": ["second"]}, thread)
            except ConflictingRetry:  # The first run still had writes in flight.
                continue

    with pytest.raises(ConflictingRetry, match="Run the turn again"):
        graph_of(saver, nested(lambda: apart(overtake))).invoke({"said": ["first"]}, thread, durability=durability)
    assert b"outdated" not in stored(client, f"langgraph/{name}")
    assert graph_of(saver).invoke({"said": ["again"]}, thread)["said"][-4:] == ["second", "ok", "again", "ok"]


@DURABILITIES
def test_second_answer_to_the_same_interrupt_is_refused(client: SyncClient, thread: Any, name: str, durability: str) -> None:
    graph, slow = graph_of(saver_on(client), nested(ask)), saver_on(client)
    graph.invoke({"said": []}, thread)
    get = slow.aget_tuple

    async def overtaken(config: Any) -> Any:
        slow.aget_tuple, saved = get, await get(config)
        apart(graph.invoke, resume("yes"), thread)
        return saved

    slow.aget_tuple = overtaken
    with pytest.raises(ConflictingRetry):
        asyncio.run(graph_of(slow, nested(ask)).ainvoke(resume("outdated"), thread, durability=durability))
    assert b"outdated" not in stored(client, f"langgraph/{name}")
    assert graph.get_state(thread).values == {"said": ["yes"]}


def test_sync_call_inside_the_loop_of_an_async_client_raises_with_advice(bare: BareSystem, thread: Any) -> None:
    async def call() -> None:
        async with bare.client("test") as client:
            await (saver := saver_on(client)).aget_tuple(thread)
            saver.get_tuple(thread)

    with pytest.raises(UsageError, match="give it a SyncClient"):
        asyncio.run(call())


def test_reading_a_langgraph_thread_does_not_disturb_a_graph_that_is_running_on_it(client: SyncClient, thread: Any) -> None:
    graph: Any = graph_of(saver_on(client), lambda: apart(graph.get_state, thread) and "ok")
    assert graph.invoke({"said": []}, thread) == {"said": ["ok"]}


def test_thread_can_be_forked_from_an_old_checkpoint(client: SyncClient) -> None:
    graph, thread = graph_of(saver_on(client), nested()), {"configurable": {"thread_id": uuid4()}}
    graph.invoke({"said": ["hi"]}, thread)
    old = [*graph.get_state_history(thread)][1].config
    assert graph.invoke(None, old) == {"said": ["hi", "ok"]}
    graph.invoke(None, graph.update_state(old, {"said": ["edit"]}))
    assert graph.get_state(thread).values == {"said": ["hi", "edit", "ok"]}


def test_pending_writes_are_found_even_if_stored_before_their_checkpoint(client: SyncClient, thread: Any, name: str) -> None:
    saver = saver_on(client)
    saver.put_writes({"configurable": {"thread_id": name, "checkpoint_id": "2"}}, [("said", "early")], "task")
    saver.put(saver.put(thread, {"id": "1"}, {}, {}), {"id": "2"}, {}, {})
    assert saver.get_tuple(thread).pending_writes == [("task", "said", "early")]


def test_a_new_saver_reads_only_recent_messages_of_a_thread(client: SyncClient, thread: Any, seqs_read: list[int]) -> None:
    for _ in range(10):
        seqs_read.clear()
        graph_of(saver_on(client), nested()).invoke({"said": ["hi"]}, thread)
    assert min(seqs_read) > max(seqs_read) / 2


def test_deleting_a_large_thread_removes_its_data_from_the_stores(client: SyncClient, thread: Any, name: str) -> None:
    """The thread can be used again afterwards."""
    graph = graph_of(saver_on(client))
    graph.invoke({"said": [LARGE]}, thread, durability="exit")
    assert graph.get_state(thread).values == {"said": [LARGE, "ok"]}
    saver_on(client).delete_thread(name)
    assert b"xxx" not in stored(client, f"langgraph/{name}")
    assert graph.invoke({"said": ["new"]}, thread) == {"said": ["new", "ok"]}


def chain_that_asks(saver):
    from langgraph.graph import START, StateGraph

    steps = [(f"step-{k}", lambda _: {"said": ["."]}) for k in range(8)] + [("ask", lambda _: {"said": [ask()]})]
    return StateGraph(State).add_sequence(steps).add_edge(START, "step-0").compile(checkpointer=saver)


@DURABILITIES
@pytest.mark.parametrize("sync_client", [False, True])
def test_new_saver_can_resume_a_graph_as_soon_as_the_interrupt_is_streamed(bare, client, thread, sync_client, durability):
    async def run():
        async with bare.client("test") as own:
            first, second = (chain_that_asks(saver_on(client if sync_client else own)) for _ in range(2))
            async for event in first.astream({"said": []}, thread, durability=durability):
                if "__interrupt__" in event:
                    break
            return await second.ainvoke(resume("yes"), thread, durability=durability)

    assert "".join(asyncio.run(run())["said"]) == "........yes"


def test_sync_graph_can_be_resumed_while_its_stream_is_being_iterated(client, thread):
    graph = chain_that_asks(saver_on(client))
    results = [graph.invoke(resume("yes"), thread) for event in graph.stream({"said": []}, thread) if "__interrupt__" in event]
    assert ["".join(one["said"]) for one in results] == ["........yes"]


@pytest.mark.parametrize("arrives", ["after the read", "after the run"])
def test_an_interrupt_can_be_answered_before_it_is_stored(client, thread, arrives):
    first, second, late = saver_on(client), saver_on(client), []
    put_writes, get_tuple = first.put_writes, second.get_tuple
    first.put_writes = lambda *call: late.append(call) if call[1][0][0] == "__interrupt__" else put_writes(*call)
    graph_of(first, ask).invoke({"said": []}, thread)
    if arrives == "after the read":
        second.get_tuple = lambda config: (get_tuple(config), put_writes(*late[0]))[0]
    assert graph_of(second, ask).invoke(resume("yes"), thread) == {"said": ["yes"]}
    if arrives == "after the run":
        put_writes(*late[0])
    assert graph_of(first, ask).get_state(thread).values == {"said": ["yes"]}


def test_interrupt_is_refused_after_another_graph_run_wrote_to_the_thread(client, thread):
    def overtaken():
        apart(graph_of(saver_on(client)).invoke, {"said": ["second"]}, thread)
        return ask()

    with pytest.raises(ConflictingRetry):
        graph_of(saver_on(client), overtaken).invoke({"said": ["first"]}, thread, durability="sync")


def test_async_calls_finish_while_the_default_thread_pool_is_full(client, thread, name):
    async def run():
        loop, release = asyncio.get_running_loop(), threading.Event()
        loop.set_default_executor(ThreadPoolExecutor(1))
        tool = loop.run_in_executor(None, release.wait, 30)
        results = await saver_on(client).aget_tuple(thread), await TrilogueSession(name, client).get_items()
        release.set()
        return results, await tool

    assert asyncio.run(run()) == ((None, []), True)


@pytest.mark.parametrize("version", ["9", "v3", "00000000000000000000000000000009.0.25", 1.5, 7])
def test_next_channel_version_is_higher_than_the_previous_one_whatever_its_format(client, version):
    """The previous version may come from another kind of saver."""
    for _ in range(12):
        previous, version = version, saver_on(client).get_next_version(version, None)
        assert version > previous


def test_thread_copied_from_another_saver_can_be_continued(client, name):
    from langgraph.checkpoint.memory import InMemorySaver

    old, new, thread = InMemorySaver(), saver_on(client), {"configurable": {"thread_id": name, "checkpoint_ns": ""}}
    graph_of(old).invoke({"said": ["a"]}, thread)
    last = old.get_tuple(thread)
    new.put(thread, last.checkpoint, last.metadata, last.checkpoint["channel_versions"])
    assert graph_of(new).invoke({"said": ["b"]}, thread) == {"said": ["a", "ok", "b", "ok"]}


# ------------------------------------------------------------------ LangGraph: unchanged channels

IMAGE = b"<image>" + bytes(600_000)


class Picture(TypedDict):
    image: Any
    count: int


def counter_on(saver, step=lambda state: {"count": state["count"] + 1}):
    """Build a graph that counts up to the next multiple of three on each invocation."""
    from langgraph.graph import END, START, StateGraph

    builder = StateGraph(Picture).add_node("step", step).add_edge(START, "step")
    return builder.add_conditional_edges("step", lambda state: "step" if state["count"] % 3 else END).compile(
        checkpointer=saver
    )


def salted_serializer():
    """Return a serializer that, like encryption, never produces the same bytes twice."""
    from langgraph.checkpoint.serde.encrypted import EncryptedSerializer

    return EncryptedSerializer(
        SimpleNamespace(encrypt=lambda data: ("salt", os.urandom(8) + data), decrypt=lambda _, data: data[8:])
    )


@pytest.mark.parametrize("kind", ["plain", "returned by the node", "salted"])
def test_unchanged_channel_is_not_stored_again_by_later_checkpoints(client, thread, name, kind):
    def graph():
        saver = saver_on(client, serde=salted_serializer() if kind == "salted" else None)
        return counter_on(saver, lambda state: {**state, "count": state["count"] + 1}) if "node" in kind else counter_on(saver)

    for given in {"image": IMAGE, "count": 0}, {"count": 3}, {"count": 6}:
        graph().invoke(given, thread, durability="exit" if "node" in kind else "async")
    assert stored(client, f"langgraph/{name}").count(b"<image>") == (1 if "node" in kind else 3)
    assert [one.values["image"] for one in graph().get_state_history(thread, limit=3)] == [IMAGE] * 3


@pytest.mark.parametrize("salted", [False, True])
def test_forks_and_copied_checkpoints_keep_their_own_values(client, thread, salted):
    graph = counter_on(saver_on(client, serde=salted_serializer() if salted else None))
    graph.invoke({"image": "a" * 2000, "count": 0}, thread)
    base = graph.get_state(thread).config
    forks = [graph.update_state(base, {"image": letter * 2000}) for letter in "bc"]
    forks.append(graph.update_state(forks[0], None, as_node="__copy__"))
    assert [graph.invoke({"count": 0}, one)["image"][0] for one in [*forks, base]] == [*"bcba"]


def test_value_that_a_node_changes_in_place_is_stored(client, thread):
    def step(state):
        state["image"].append(state["count"])
        return {"count": state["count"] + 1}

    counter_on(saver_on(client), step).invoke({"image": ["a" * 2000], "count": 0}, thread, durability="sync")
    assert counter_on(saver_on(client)).get_state(thread).values["image"][1:] == [0, 1, 2]


def test_value_shared_by_several_checkpoints_survives_copying_or_pruning_their_thread(client, thread, name):
    """Several checkpoints share the value."""
    saver, copy = saver_on(client), {"configurable": {"thread_id": f"{name}-copy"}}
    counter_on(saver).invoke({"image": IMAGE, "count": 0}, thread)
    client.send(f"langgraph/{name}-copy", b"This shifts the seqs of the copy.")
    saver.copy_thread(name, f"{name}-copy")
    saver.prune([name])
    for one in thread, copy:
        assert counter_on(saver).invoke({"count": 3}, one) == {"image": IMAGE, "count": 6}
        assert counter_on(saver_on(client)).get_state(one).values == {"image": IMAGE, "count": 6}
    assert stored(client, f"langgraph/{name}").count(b"<image>") == 1


def state_after_the_first_turn_is_trimmed(client, thread, saver):
    session = f"langgraph/{thread['configurable']['thread_id']}"
    counter_on(saver).invoke({"image": IMAGE, "count": 0}, thread)
    head = client.heads([session])[session]
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("trilogue.durable.agents.checkpoint_entries.time", lambda: time.time() + 2 * 3600)
        counter_on(saver).invoke({"count": 3}, thread)
    client.trim(session, before=head + 1)
    return counter_on(saver).get_state(thread).values


def test_reading_a_checkpoint_raises_if_its_value_was_trimmed(client, thread, name):
    """Deleting the thread makes it usable again."""
    with pytest.raises(UsageError, match="has removed channel values"):
        state_after_the_first_turn_is_trimmed(client, thread, saver := saver_on(client))
    assert [*saver.list(thread)] == []
    saver.delete_thread(name)
    assert counter_on(saver).invoke({"count": 0}, thread) == {"count": 3}


def test_a_self_contained_checkpoint_stays_readable_after_earlier_checkpoints_are_trimmed(client, thread, name):
    """With `whole_checkpoints=True`, the saver writes format 1."""
    saver = saver_on(client, whole_checkpoints=True)
    assert state_after_the_first_turn_is_trimmed(client, thread, saver) == {"image": IMAGE, "count": 6}
    assert {message.body[1] for message in client.history(f"langgraph/{name}", last=100)} == {1}


@pytest.mark.parametrize("retention", [{"keep_s": 10 * 3600}, {"keep_bytes": 2**40}])
def test_value_shared_by_checkpoints_is_stored_again_before_it_expires(client, thread, monkeypatch, retention):
    async def policy(_):
        return RetentionPolicy(**retention)

    monkeypatch.setattr(Client, "retention", policy)
    assert state_after_the_first_turn_is_trimmed(client, thread, saver_on(client)) == {"image": IMAGE, "count": 6}


def test_value_that_is_trimmed_during_a_run_is_stored_again(client, thread, name):
    def step(state):
        if state["count"] == 1:
            client.trim(session := f"langgraph/{name}", before=client.heads([session])[session])
        return {"count": state["count"] + 1}

    counter_on(saver_on(client), step).invoke({"image": IMAGE, "count": 0}, thread, durability="sync")
    assert counter_on(saver_on(client)).get_state(thread).values == {"image": IMAGE, "count": 3}


# ------------------------------------------------------------------ the Agents SDK


def items(*texts: str) -> list[Any]:
    return [{"role": "user", "content": text} for text in texts]


def texts_of(given: Any) -> list[str]:
    return [one["content"] if one["role"] == "user" else one["content"][0]["text"] for one in given]


def held(session: TrilogueSession, limit: int | None = None) -> list[str]:
    return texts_of(asyncio.run(session.get_items(limit)))


async def turn(session: TrilogueSession, text: str, meanwhile: Any = None, streamed: bool = False) -> list[str]:
    """Run one turn in which the model echoes the text in capitals, and return the model's input."""
    from agents import Agent, RunConfig, Runner
    from agents.testing import ModelStep, ScriptedModel, assistant_message

    async def answer(_: Any) -> Any:
        if meanwhile:
            await meanwhile
        return [assistant_message(text.upper(), item_id=uuid4().hex)]

    model = ScriptedModel([ModelStep.respond(answer)])
    agent, config = Agent(name="echo", model=model), RunConfig(tracing_disabled=True)
    if streamed:
        async for _ in Runner.run_streamed(agent, text, session=session, run_config=config).stream_events():
            pass
    else:
        await Runner.run(agent, text, session=session, run_config=config)
    return texts_of(model.calls[0].input)


def test_llm_gets_the_whole_conversation_when_two_agent_runners_alternate_on_a_session(client: SyncClient, name: str) -> None:
    one, other = TrilogueSession(name, client), TrilogueSession(name, client)
    asyncio.run(turn(one, "a"))
    asyncio.run(turn(other, "b"))
    assert asyncio.run(turn(one, "c")) == [*"aAbBc"]


@pytest.mark.parametrize("streamed", [False, True])
def test_runner_is_refused_after_another_runner_wrote_to_its_session(client: SyncClient, name: str, streamed: bool) -> None:
    one, other = TrilogueSession(name, client), TrilogueSession(name, client)
    with pytest.raises(ConflictingRetry):
        asyncio.run(turn(one, "a", turn(other, "b"), streamed))
    assert asyncio.run(turn(one, "c")) == [*"abBc"]


def test_only_one_of_several_concurrent_writes_succeeds_even_if_their_items_are_equal(bare: BareSystem, name: str) -> None:
    async def race() -> None:
        async with bare.client("one") as one, bare.client("other") as other:
            sessions = [TrilogueSession(name, client) for client in (one, other) * 3]
            await asyncio.gather(*(session.get_items() for session in sessions))
            outcomes = await asyncio.gather(*(session.add_items(items("a")) for session in sessions), return_exceptions=True)
            assert [type(outcome) for outcome in outcomes if outcome] == [ConflictingRetry] * 5
            assert await sessions[0].get_items() == items("a")

    asyncio.run(race())


@pytest.mark.parametrize("cache_bytes_max", [0, 1000])
def test_reader_notices_when_another_session_object_pops_or_clears_items(
    client: SyncClient, name: str, cache_bytes_max: int
) -> None:
    writer, reader = TrilogueSession(name, client), TrilogueSession(name, client, cache_bytes_max=cache_bytes_max)
    asyncio.run(writer.add_items(items("secret", "b", "c")))
    assert held(reader) == ["secret", "b", "c"]
    asyncio.run(writer.add_items(items("d")))
    assert [asyncio.run(writer.pop_item()) for _ in range(2)] == items("d", "c")
    assert [held(reader, limit) for limit in (None, 0, 1, 9)] == [["secret", "b"], [], ["b"], ["secret", "b"]]
    asyncio.run(writer.clear_session())
    assert b"secret" not in stored(client, f"openai/{name}")
    assert (held(reader), asyncio.run(reader.pop_item())) == ([], None)


def test_session_reads_only_new_or_requested_items(client: SyncClient, name: str, seqs_read: list[int]) -> None:
    session = TrilogueSession(name, client)
    for k in range(20):
        seqs_read.clear()
        assert len(held(session)) == k
        asyncio.run(session.add_items(items(str(k))))
    assert held(TrilogueSession(name, client), 2) == ["18", "19"]
    assert min(seqs_read) > 10


def test_agent_session_survives_a_non_agent_message_and_a_trim_of_all_its_messages(client: SyncClient, name: str) -> None:
    session = TrilogueSession(name, client)
    asyncio.run(session.add_items(items("a")))
    stray = client.send(f"openai/{name}", b"stray")
    assert held(session) == ["a"]
    client.trim(stray.session, before=stray.seq + 1)
    assert held(session) == []
    asyncio.run(session.add_items(items("b")))
    assert held(session) == ["b"]


def test_agent_threads_start_anew_after_their_sessions_are_deleted(client: SyncClient, thread: Any, name: str) -> None:
    session, graph = TrilogueSession(name, client), counter_on(saver_on(client))
    for text in "abc":
        assert (held(session), graph.get_state(thread).values) == ([], {})
        asyncio.run(session.add_items(items(text)))
        graph.invoke({"image": IMAGE, "count": 0}, thread)
        assert (held(session), graph.get_state(thread).values["image"]) == ([text], IMAGE)
        assert client.delete(f"openai/{name}")
        assert client.forget(f"langgraph/{name}")


def test_write_whose_response_is_lost_is_stored_once(client: SyncClient, name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    session, write = TrilogueSession(name, client), Writes.write

    async def lossy(*arguments: Any, **named: Any) -> Any:
        if not (ack := await write(*arguments, **named)).duplicate:
            raise Unavailable("the answer is lost")
        return ack

    monkeypatch.setattr(Writes, "write", lossy)
    asyncio.run(session.add_items(items(LARGE)))
    assert held(session) == [LARGE]


def test_partially_written_large_value_is_never_visible(client: SyncClient, name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    session, write = TrilogueSession(name, client), Client.write
    asyncio.run(session.add_items(items("a")))

    async def cut_off(*arguments: Any, n: int, sender: str) -> Any:
        if n > 3:
            raise Unavailable("nobody answers")
        return await write(*arguments, n=n, sender=sender)

    monkeypatch.setattr(Client, "write", cut_off)
    with pytest.raises(Unavailable):
        asyncio.run(session.add_items(items("lost", LARGE)))
    monkeypatch.undo()
    asyncio.run(session.add_items(items("b")))
    assert held(session) == ["a", "b"]


def test_session_settings_may_be_a_dict(client, name):
    session = TrilogueSession(name, client, session_settings={"limit": 1})
    asyncio.run(turn(session, "a"))
    assert asyncio.run(turn(session, "b")) == [*"Ab"]
    with pytest.raises(TypeError, match="limt"):
        TrilogueSession(name, client, session_settings={"limt": 1})


# ------------------------------------------------------------------ the Agents SDK: compaction


class ReversingSession(TrilogueSession):
    """A subclass that stores items in a form of its own."""

    async def add_items(self, items):
        await super().add_items([{"reversed": json.dumps(item)[::-1]} for item in items])

    async def get_items(self, limit=None):
        return [json.loads(item["reversed"][::-1]) for item in await super().get_items(limit)]


def compacting(session, automatic, meanwhile=None, mode="input"):
    """Wrap a session for compaction. The summary is the input's texts in brackets; `meanwhile` runs during summarizing."""
    from agents.memory import OpenAIResponsesCompactionSession

    async def compact(input=(), **_):
        if meanwhile:
            await meanwhile()
        return SimpleNamespace(output=items(f"[{''.join(texts_of(input))}]"), usage=None)

    api = SimpleNamespace(responses=SimpleNamespace(compact=compact))
    return OpenAIResponsesCompactionSession(
        "id", session, client=api, compaction_mode=mode, should_trigger_compaction=lambda _: automatic
    )


async def turn_and_compaction(session, automatic, meanwhile=None):
    await turn(wrapper := compacting(session, automatic, meanwhile), "a")
    if not automatic:
        await wrapper.run_compaction({"force": True})


COMPACTIONS = pytest.mark.parametrize(
    ("kind", "automatic"), [(TrilogueSession, True), (TrilogueSession, False), (ReversingSession, True)]
)


@COMPACTIONS
def test_compaction_keeps_a_turn_that_another_worker_adds_meanwhile(client, name, kind, automatic):
    asyncio.run(turn_and_compaction(kind(name, client), automatic, lambda: turn(kind(name, client), "b")))
    assert "".join(held(kind(name, client))) == ("aAbB" if automatic and kind is TrilogueSession else "[aA]bB")


@COMPACTIONS
@pytest.mark.parametrize(("writes_before_crash", "left"), [(0, "aA"), (1, "[aA]")])
def test_crash_during_compaction_leaves_either_the_items_or_their_summary(
    client, name, monkeypatch, kind, automatic, writes_before_crash, left
):
    writes = [Client.write] * writes_before_crash

    async def crashing(*arguments, **options):
        if not writes:
            raise OSError("crash")
        return await writes.pop()(*arguments, **options)

    async def arm():
        monkeypatch.setattr(Client, "write", crashing)

    with contextlib.suppress(OSError):
        asyncio.run(turn_and_compaction(kind(name, client), automatic, arm))
    assert "".join(held(kind(name, client))) == left


def test_automatic_compaction_keeps_items_that_the_model_has_not_seen(client, name):
    asyncio.run(TrilogueSession(name, client).add_items(items(*"wxyz")))
    asyncio.run(turn_and_compaction(TrilogueSession(name, client, session_settings={"limit": 1}), True))
    assert "".join(held(TrilogueSession(name, client))) == "wxy[zaA]"


def test_manual_compaction_summarizes_the_earlier_turns_of_other_workers(client, name):
    async def run():
        wrapper = compacting(TrilogueSession(name, client), False)
        for session, text in (wrapper, "a"), (TrilogueSession(name, client), "b"), (wrapper, "c"):
            await turn(session, text)
        await wrapper.run_compaction({"force": True})

    asyncio.run(run())
    assert held(TrilogueSession(name, client)) == ["[aAbBcC]"]


def test_compaction_up_to_a_response_id_keeps_the_conversation_turns_after_that_response(client, name):
    async def run():
        await turn(wrapper := compacting(TrilogueSession(name, client), False, mode="auto"), "a")
        await turn(TrilogueSession(name, client), "b")
        for _ in range(2):
            await wrapper.run_compaction({"force": True, "response_id": "resp_1", "store": True})

    asyncio.run(run())
    assert held(TrilogueSession(name, client)) == ["[]", "b", "B"]


def test_compaction_does_not_restore_a_session_that_was_cleared(client, name):
    asyncio.run(turn_and_compaction(TrilogueSession(name, client), False, TrilogueSession(name, client).clear_session))
    assert held(TrilogueSession(name, client)) == []


def test_compaction_does_not_replace_a_session_that_was_begun_again(client, name):
    async def begin_again():
        await (other := TrilogueSession(name, client)).clear_session()
        await turn(other, "b")

    with pytest.raises(ConflictingRetry, match="the summary was not stored"):
        asyncio.run(turn_and_compaction(TrilogueSession(name, client), False, begin_again))
    assert held(TrilogueSession(name, client)) == ["b", "B"]


# ------------------------------------------------------------------ threads of an earlier release


def test_agent_threads_stored_by_release_8c22d5b_can_be_loaded_and_continued(client):
    from langgraph.graph import START, StateGraph

    golden = Path(__file__).parents[1] / "compat" / "agent_threads" / "8c22d5b.msgpack"
    for session, sender, n, body in msgpack.unpackb(golden.read_bytes()):
        client.write(session, body, n=n, sender=sender)
    builder = StateGraph(State).add_node("ask", lambda _: {"said": [ask()]}).add_edge(START, "ask")
    graph, thread = builder.compile(checkpointer=saver_on(client)), {"configurable": {"thread_id": "golden"}}
    assert graph.invoke(resume("two"), thread) == {"said": ["x" * 1100, "one", "next", "two"]}
    assert [len(one.values["said"]) for one in graph.get_state_history(thread)] == [4, 3, 2, 2, 1, 0]
    assert asyncio.run(turn(TrilogueSession("golden", client), "d")) == [*"abd"]


# ------------------------------------------------------------------ the manual's examples


PRINTED = {
    'App("desk")': "{'text': 'At nine.'}",
    'App("forecasts")': "Yes: rain in Oslo.",
    'interrupt("anything else?")': "{'items': ['tea', 'milk']}",
    'TrilogueSession("table-4"': "4 items",
}
"""The output of each program, by a text that only this program contains."""


@pytest.mark.parametrize("text", PRINTED, ids=["durable-run", "other-frameworks", "saver", "session"])
def test_documented_example_runs_unchanged(bare: BareSystem, tmp_path: Path, text: str) -> None:
    (token := tmp_path / "token").touch(0o600)
    token.write_text(TOKEN)
    env = {**os.environ, "TRILOGUE_ADDRESS": ",".join(bare.addresses), "TRILOGUE_TOKEN_FILE": str(token)}
    command = [sys.executable, "-c", block_with(text)]
    done = subprocess.run(command, env=env, cwd=tmp_path, capture_output=True, text=True, timeout=PATIENCE_S, check=False)
    assert (done.returncode, done.stdout.strip(), done.stderr) == (0, PRINTED[text], "")


def test_client_imports_no_agent_framework() -> None:
    code = "import sys, trilogue.client; assert not {'agents', 'openai', 'langgraph', 'langchain_core'} & set(sys.modules)"
    subprocess.run([sys.executable, "-c", code], check=True, timeout=PATIENCE_S)
