"""`SyncClient` offers the same calls as `Client` to threads without an event loop."""

import inspect
import queue
import re
import threading
from collections.abc import Iterator
from functools import partial
from pathlib import Path

import pytest

import trilogue.client
from fake_session_actor import TOKEN, FakeSessionActor, opened, threaded_actor
from trilogue import wire
from trilogue.client import (
    Client,
    ClientClosed,
    InvalidSession,
    Limits,
    NotAuthorized,
    Overloaded,
    SyncClient,
    Unsent,
    UsageError,
)
from trilogue.client.calls import events


@pytest.fixture
def actor() -> Iterator[FakeSessionActor]:
    with threaded_actor() as actor:
        yield actor


def test_the_sync_client_sends_and_reads(actor: FakeSessionActor) -> None:
    with opened(actor) as client:
        assert client.send("room", b"1").seq == 1
        futures = [client.post("room", b"%d" % k) for k in range(2, 100)]
        client.flush()
        assert [future.result(0).seq for future in futures] == list(range(2, 100))
        assert [message.seq for message in client.history("room", after=97)] == [98, 99]
        assert client.heads(["room"]) == {"room": 99}
        assert client.waiting == 0
        client.drain()
        with client.subscribe("room", after=95) as messages:
            assert [next(messages).seq for _ in range(4)] == [96, 97, 98, 99]
        for message in client.subscribe("room"):
            if message.seq == 99:
                break


@pytest.mark.guarantee("G4")
def test_posts_of_many_threads_keep_each_threads_order(actor: FakeSessionActor) -> None:
    with opened(actor) as client:

        def work(name: str) -> None:
            for k in range(200):
                client.post("room", b"%s %d" % (name.encode(), k), sender=name)

        threads = [threading.Thread(target=work, args=(name,)) for name in ("ann", "bob", "cat")]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join()
        client.flush()
        for name in (b"ann", b"bob", b"cat"):
            bodies = [body for body in actor.cluster.bodies("room") if body.startswith(name)]
            assert bodies == [b"%s %d" % (name, k) for k in range(200)]


def test_a_post_that_is_cancelled_while_queued_is_not_sent(actor: FakeSessionActor) -> None:
    with opened(actor) as client:
        has_come, goes_on = threading.Event(), threading.Event()
        actor.holding = True
        first = client.post("room", b"1")
        first.add_done_callback(lambda _: (has_come.set(), goes_on.wait(10)))  # Blocks the client's thread.
        actor.in_its_thread(actor.release)
        assert has_come.wait(10)
        cancelled, sent = client.post("room", b"2"), client.post("room", b"3")
        assert cancelled.cancel()
        goes_on.set()
        assert sent.result(10).seq == 2
        assert not sent.cancel()
    assert actor.cluster.bodies("room") == [b"1", b"3"]


def test_errors_are_raised_in_the_calling_thread(actor: FakeSessionActor) -> None:
    with opened(actor, limits=Limits(outbox_messages_max=3, in_flight_messages_max=3), close_timeout_s=10) as client:
        with pytest.raises(InvalidSession):
            client.post("", b"")
        with pytest.raises(TypeError, match="encode"):
            client.send("room", "text")  # type: ignore[arg-type]
        actor.holding = True
        futures = [client.post("room", b"x") for _ in range(3)]
        with pytest.raises(Overloaded, match="drain"):
            client.post("room", b"x")
        with pytest.raises(UsageError, match="outbox=FILE"):
            client.saved()
        actor.holding = False
        actor.in_its_thread(actor.release)
        assert [future.result(10).seq for future in futures] == [1, 2, 3]


def test_calls_on_an_unopened_or_closed_client_raise(actor: FakeSessionActor) -> None:
    client = opened(actor)
    with pytest.raises(UsageError, match="with SyncClient"):
        client.post("room", b"")
    with client:
        messages = client.subscribe("room")
    with pytest.raises(ClientClosed):
        client.post("room", b"")
    with pytest.raises(ClientClosed):
        next(messages)
    with pytest.raises(ClientClosed):
        client.__enter__()
    client.close()


def test_closing_raises_unsent_but_does_not_mask_an_exception_from_the_block(actor: FakeSessionActor) -> None:
    actor.holding = True
    with pytest.raises(Unsent), opened(actor, close_timeout_s=0.0) as client:
        future = client.post("room", b"1")
    assert isinstance(future.exception(0), Unsent)
    client = opened(actor, close_timeout_s=0.0)

    def work() -> None:
        with client:
            client.post("room", b"1")
            raise KeyError

    with pytest.raises(KeyError) as raised:
        work()
    assert "1 message was not acked" in raised.value.__notes__[0]


def test_an_error_while_opening_is_raised_in_the_calling_thread(actor: FakeSessionActor) -> None:
    with pytest.raises(NotAuthorized), SyncClient("ann", address=actor.server.address, token="wrong"):
        pass


@pytest.mark.guarantee("G10")
def test_the_sync_client_supports_an_outbox_file(actor: FakeSessionActor, tmp_path: Path) -> None:
    with SyncClient("ann", outbox=tmp_path / "a.db", address="127.0.0.1:1", token=TOKEN, close_timeout_s=0.0) as offline:
        offline.post("room", b"1")
        offline.saved()
    with opened(actor, outbox=tmp_path / "a.db") as client:
        assert client.send("room", b"2").seq == 2
    assert actor.cluster.bodies("room") == [b"1", b"2"]


def report_change(actor: FakeSessionActor, session: str) -> None:
    for (number, subscribed), (connection, _) in [*actor.subscriptions.items()]:
        if subscribed == session:
            actor.in_its_thread(partial(connection.send, wire.Changed(number, session)))


@pytest.mark.parametrize("error", [KeyError, SystemExit])
def test_a_change_callback_may_call_the_client_or_raise(actor: FakeSessionActor, caplog, error: type[BaseException]) -> None:
    calls = queue.Queue()

    def on_change(session: str) -> None:
        calls.put((session, client.edits(session), client.send("log", b"changed").seq))
        raise error

    with opened(actor) as client, client.subscribe("room", on_change=on_change) as messages:
        assert calls.get(timeout=60) == ("room", [], 1)
        report_change(actor, "room")
        assert calls.get(timeout=60) == ("room", [], 2)
        assert "on_change has failed for session 'room'" in caplog.text
        client.send("room", b"1")
        assert next(messages).body == b"1"


@pytest.mark.parametrize(("closed", "expected"), [("nothing", ["a", "b", "a"]), ("subscription", ["a"]), ("client", ["a"])])
def test_changes_during_a_slow_callback_are_coalesced(actor: FakeSessionActor, closed: str, expected) -> None:
    calls, threads, resume = [], queue.Queue(), threading.Event()

    def on_change(session: str) -> None:
        calls.append(session)
        threads.put(threading.current_thread())
        assert resume.wait(60)
        if closed != "nothing":
            (client if closed == "client" else messages).close()

    with opened(actor) as client, client.subscribe({"a": 0, "b": 0}, on_change=on_change) as messages:
        thread = threads.get(timeout=60)
        for session in "abab":
            report_change(actor, session)
        client.send("a", b"1")
        assert next(messages).body == b"1"  # The message follows the changes on the same connection.
        resume.set()
        thread.join(60)
        assert not thread.is_alive()
    assert calls == expected


@pytest.mark.parametrize("on_change", ["room", Client.flush])
def test_the_on_change_callback_must_be_a_plain_function(actor: FakeSessionActor, on_change) -> None:
    with opened(actor) as client, pytest.raises(UsageError, match="plain function"):
        client.subscribe("room", on_change=on_change)


def test_a_blocking_subscription_returns_batches_in_order(actor: FakeSessionActor) -> None:
    with opened(actor) as client:
        for number in range(5):
            client.send("room", b"%d" % number)
        with client.subscribe("room", after=0) as messages:
            batches = [[next(messages)], messages.batch(2), messages.batch()]
        assert [[one.seq for one in batch] for batch in batches] == [[1], [2, 3], [4, 5]]
        with pytest.raises(StopIteration):
            messages.batch()
        assert [one.seq for one in client.sync({"room": 3}).batch()] == [4, 5]


def public_calls(kind: type) -> dict[str, object]:
    """Map each public attribute to "property", or to its parameters with their kinds, defaults and annotations."""
    members = {name: getattr(kind, name) for name in dir(kind) if name == "__init__" or not name.startswith("_")}
    return {
        name: "property"
        if isinstance(member, property)
        else [re.sub(r"[\w.]*Future", "Future", str(one)) for one in inspect.signature(member).parameters.values()]  # noqa: TID251
        for name, member in members.items()
    }


def test_both_clients_have_the_same_calls_and_parameters() -> None:
    assert public_calls(SyncClient) == public_calls(Client)


TWINS = [
    (getattr(module, name), getattr(module, name.removeprefix("Sync")))
    for module, names in ((trilogue.client, trilogue.client.__all__), (events, ["SyncCallEvents"]))
    for name in names
    if name.startswith("Sync")
]


@pytest.mark.parametrize(("blocking", "awaited"), TWINS, ids=lambda kind: kind.__name__)
def test_each_blocking_class_has_the_names_and_parameters_of_its_async_twin(blocking, awaited) -> None:
    def calls(kind):
        return {
            "close" if name == "aclose" else name: [*inspect.signature(member).parameters] if callable(member) else None  # noqa: TID251
            for name, member in inspect.getmembers(kind)
            if not name.startswith("_")
        }

    assert calls(blocking) == calls(awaited)


def test_send_in_a_done_callback_raises_instead_of_blocking_the_client(actor: FakeSessionActor) -> None:
    errors = []

    def send_again(_):
        try:
            client.send("room", b"2")
        except UsageError as error:
            errors.append(error)

    with opened(actor) as client:
        actor.holding = True
        client.post("room", b"1").add_done_callback(send_again)
        actor.in_its_thread(actor.release)
        assert client.post("room", b"3").result(10).seq == 2
        client.flush()
    assert (len(errors), actor.cluster.bodies("room")) == (1, [b"1", b"3"])
