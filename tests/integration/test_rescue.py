"""`trilogue rescue` over real connections: stores and SessionActors as processes, without Ray."""

import shutil
from contextlib import AsyncExitStack
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock

import pytest

from local_system.bare import NEW, TOKEN, BareSystem
from trilogue import wire
from trilogue.actors.protocol.errors import InvalidRange, Unavailable
from trilogue.actors.protocol.register.votes import ERA, founders_of
from trilogue.actors.protocol.replication.partition_record import decode_record, record_key
from trilogue.actors.replication.register_client import RegisterClient
from trilogue.client.reading.cursors import cursor_text, parse_cursor
from trilogue.cluster.rescue.rescue import Rescue, RescueFacts, RescueSettings, is_vacant
from trilogue.cluster.running.locate import connection_to

from .conftest import read, run, send

COPIES = 3


def rescue(
    system: BareSystem, *lost: str, min_copies: int = COPIES, accept_loss: bool = False
) -> tuple[RescueFacts, dict[str, Any]]:
    """Inspect and rescue the system, as the command does after confirmation."""

    async def work() -> tuple[RescueFacts, dict[str, Any]]:
        async with AsyncExitStack() as stack:
            connections = {}
            for name, address in zip(system.stores, system.addresses, strict=False):
                try:
                    connections[name] = await stack.enter_async_context(connection_to(address, TOKEN))
                except Unavailable:
                    continue
            one = Rescue(RescueSettings(system.stores, 1, COPIES, min_copies), connections, lost)
            facts = await one.look()
            note_loss = AsyncMock()
            report = await one.carry_out(facts, lambda _: None, note_loss, accept_loss=accept_loss)
            assert note_loss.called == (not report["whole"] or any(each["given_up"] for each in report["partitions"]))
            return facts, report

    done: tuple[RescueFacts, dict[str, Any]] = run(work())
    return done


def follow(system: BareSystem, cursor: str | None) -> tuple[list[bytes], str]:
    """Return the bodies after a cursor, and the next cursor."""

    async def work() -> tuple[list[bytes], str]:
        async with system.client("reader") as client, client.follow("*", cursor, live=False) as messages:
            return [one.body async for one in messages], messages.cursor

    return run(work())


def cursors_at_the_end(system: BareSystem) -> list[str]:
    """Return a cursor after all messages, and the same cursor as an earlier release writes it."""
    _, cursor = follow(system, None)
    return [cursor, cursor_text(NEW.cluster, [one.position for one in parse_cursor(cursor).positions])]


def lose(system: BareSystem, *names: str) -> None:
    """Kill the stores and delete their directories."""
    system.kill(*names)
    for name in names:
        shutil.rmtree(system.root / name)


def started(root: Path, stores: int = 4, min_copies: int = COPIES) -> BareSystem:
    system = BareSystem(root, stores=stores, sessions=2, record=NEW._replace(copies=COPIES, min_copies=min_copies))
    system.start(*system.stores, *system.sessions)
    system.take("session-0")
    return system


def known_epoch(system: BareSystem) -> int:
    """Return the highest epoch that store-1 knows."""
    return int(system.ask("store-1", wire.Inspect(0))[0])


def record_of(system: BareSystem) -> Any:
    """Return the partition's record from the register."""

    async def found() -> Any:
        async with AsyncExitStack() as stack:
            connections = {}
            for name, address in zip(system.stores, system.addresses, strict=False):
                try:
                    connections[name] = await stack.enter_async_context(connection_to(address, TOKEN))
                except Unavailable:
                    continue
            client = RegisterClient(founders_of(system.stores), connections.get, others=lambda: system.stores)
            value = await client.read(record_key(0))
            assert value.data is not None
            return decode_record(value.data)

    return run(found())


@pytest.mark.fault("Most voters are permanently lost")
@pytest.mark.guarantee("G2", "G9", "G11")
def test_losing_two_of_three_voters_loses_no_message_and_the_partition_reopens(
    tmp_path: Path,
) -> None:
    with started(tmp_path) as system:
        acks = send(system, b"1", b"2", b"3")
        assert [(ack.seq, ack.copies) for ack in acks] == [(1, 3), (2, 3), (3, 3)]
        former = system.status("session-0")["epoch"]
        cursors = cursors_at_the_end(system)
        lose(system, "store-2", "store-3")
        system.start("store-2", "store-3")  # Like Ray, start empty stores under the old names.
        for name in ("store-2", "store-3"):
            system.until(name, state="open")

        facts, report = rescue(system, "store-2", "store-3")
        assert facts.whole
        assert (facts.votes, facts.left, facts.fresh) == (("store-1",), ("store-1", "store-4"), ("store-2", "store-3"))
        assert report["ok"]
        assert report["charter"] == ERA
        assert report["keepers"] == ["store-1", "store-4", "store-2"]

        system.take("session-1", epoch=known_epoch(system))
        status = system.until("session-1", state="open", copies=3)
        assert status["epoch"] > former
        assert read(system) == [b"1", b"2", b"3"]
        assert [(ack.seq, ack.copies) for ack in send(system, b"4")] == [(4, 3)]
        assert read(system) == [b"1", b"2", b"3", b"4"]
        assert [follow(system, cursor)[0] for cursor in cursors] == [[b"4"]] * 2
        assert [follow(system, cursor)[0] for cursor in cursors_at_the_end(system)] == [[]] * 2
        with pytest.raises(Unavailable, match="nothing to rescue"):
            rescue(system)


def test_cursors_after_messages_that_a_rescue_lost_are_refused(tmp_path: Path) -> None:
    with started(tmp_path, stores=3, min_copies=1) as system:
        send(system, b"kept")
        earlier = cursors_at_the_end(system)
        system.kill("store-1")
        send(system, b"lost", b"lost")
        later = cursors_at_the_end(system)
        system.kill("session-0")
        lose(system, "store-2", "store-3")
        system.start("store-1")
        system.until("store-1", state="open")
        rescue(system, "store-2", "store-3", min_copies=1, accept_loss=True)
        system.take("session-1", epoch=known_epoch(system))
        system.until("session-1", state="open")
        for _ in range(8):
            send(system, b"new")
        assert [follow(system, cursor)[0] for cursor in earlier] == [[b"new"] * 8] * 2
        for cursor in later:
            with pytest.raises(InvalidRange, match="rescue"):
                follow(system, cursor)


@pytest.mark.guarantee("G1", "G11")
def test_a_rescued_partition_waits_until_enough_stores_are_available(tmp_path: Path) -> None:
    with started(tmp_path, stores=3) as system:
        send(system, b"1", b"2")
        lose(system, "store-2", "store-3")
        facts, report = rescue(system, "store-2", "store-3")
        assert facts.whole
        assert report["keepers"] == ["store-1"]
        last = record_of(system).ranges[-1]
        assert [is_vacant(member) for member in last.members] == [False, True]

        system.take("session-1", epoch=known_epoch(system))
        system.until("session-1", epoch=lambda epoch: epoch > 0, state=lambda state: state.startswith("waiting"))
        system.start("store-2", "store-3")
        system.until("session-1", state="open", copies=3)
        assert read(system) == [b"1", b"2"]
        assert [(ack.seq, ack.copies) for ack in send(system, b"3")] == [(3, 3)]


def test_rescue_is_refused_when_its_preconditions_are_not_met(tmp_path: Path) -> None:
    """It is refused if the register has a quorum, a store declared lost is intact, or another store does not respond."""
    with started(tmp_path) as system:
        send(system, b"1")
        for lost in ((), ("store-4",)):
            with pytest.raises(Unavailable, match="nothing to rescue: 3 of the 3"):
                rescue(system, *lost)
        with pytest.raises(Unavailable, match="store-2 responds and its state is intact"):
            rescue(system, "store-2")
        system.kill("store-3")
        with pytest.raises(Unavailable, match="nothing to rescue: 2 of the 3"):
            rescue(system, "store-3")
        system.kill("store-2")
        with pytest.raises(Unavailable, match="store-3 does not respond: a rescue needs every store"):
            rescue(system, "store-2")
        assert known_epoch(system) == system.status("session-0")["epoch"], "no store was fenced"


@pytest.mark.guarantee("G8")
def test_rescue_is_refused_if_a_store_was_wiped_but_is_not_declared_lost(tmp_path: Path) -> None:
    with started(tmp_path) as system:
        send(system, b"1")
        lose(system, "store-2", "store-3")
        system.start("store-2", "store-3")
        for name in ("store-2", "store-3"):
            system.until(name, state="open")
        with pytest.raises(Unavailable, match="store-3 is no longer the same store"):
            rescue(system, "store-2")


@pytest.mark.guarantee("G8")
def test_rescue_counts_on_one_copy_only_while_copies_are_being_added(tmp_path: Path) -> None:
    """The surviving voter's record may be outdated, so it does not prove that the copies were complete."""
    with started(tmp_path) as system:
        send(system, b"1")
        lose(system, "store-2", "store-3")

        async def is_whole(is_adding_copies: bool) -> bool:
            async with AsyncExitStack() as stack:
                named = dict(zip(system.stores, system.addresses, strict=False))
                connections = {
                    name: await stack.enter_async_context(connection_to(named[name], TOKEN)) for name in ("store-1", "store-4")
                }
                layout = RescueSettings(system.stores, 1, COPIES, COPIES, is_adding_copies=is_adding_copies)
                return (await Rescue(layout, connections, ("store-2", "store-3")).look()).whole

        assert [run(is_whole(is_adding_copies)) for is_adding_copies in (False, True)] == [True, False]


@pytest.mark.guarantee("G8")
def test_rescue_reports_possible_data_loss_if_too_many_stores_are_lost(tmp_path: Path) -> None:
    """The number of lost stores equals `min_copies`."""
    with started(tmp_path, min_copies=2) as system:
        send(system, b"1")
        lose(system, "store-2", "store-3")
        system.until("store-4", state="open")

        async def facts() -> RescueFacts:
            async with AsyncExitStack() as stack:
                named = dict(zip(system.stores, system.addresses, strict=False))
                connections = {
                    name: await stack.enter_async_context(connection_to(named[name], TOKEN)) for name in ("store-1", "store-4")
                }
                return await Rescue(RescueSettings(system.stores, 1, COPIES, 2), connections, ("store-2", "store-3")).look()

        assert not run(facts()).whole
        _, report = rescue(system, "store-2", "store-3", min_copies=2, accept_loss=True)
        assert not report["whole"]
        system.take("session-1", epoch=known_epoch(system))
        system.until("session-1", state="open", copies=2)
        assert read(system) == [b"1"]


@pytest.mark.guarantee("G9")
def test_a_lost_store_that_returns_after_a_rescue_does_not_disturb_the_partition(tmp_path: Path) -> None:
    with started(tmp_path) as system:
        send(system, b"1")
        system.kill("store-2", "store-3")
        aside = [(system.root / name, system.root / f"{name}.aside") for name in ("store-2", "store-3")]
        for here, there in aside:
            here.rename(there)
        system.start("store-2", "store-3")
        for name in ("store-2", "store-3"):
            system.until(name, state="open")
        rescue(system, "store-2", "store-3")
        system.take("session-1", epoch=known_epoch(system))
        system.until("session-1", state="open", copies=3)
        send(system, b"2")

        system.kill("store-2", "store-3")
        for here, there in aside:
            shutil.rmtree(here)
            there.rename(here)
        system.start("store-2", "store-3")
        system.until("session-1", state="open", copies=3)
        assert [ack.seq for ack in send(system, b"3")] == [3]
        assert read(system) == [b"1", b"2", b"3"]


def test_an_interrupted_rescue_is_completed_by_the_next_one(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    class Killed(Exception):
        """Simulates the command being killed."""

    async def killed(*_: Any) -> Any:
        raise Killed

    with started(tmp_path) as system:
        send(system, b"1")
        lose(system, "store-2", "store-3")
        system.start("store-2")  # store-2 becomes a voter in the new voter set.
        system.until("store-2", state="open")
        with monkeypatch.context() as patch:
            patch.setattr(RegisterClient, "restore", killed)
            with pytest.raises(Killed):
                rescue(system, "store-2", "store-3")
        facts, report = rescue(system, "store-2", "store-3")
        assert facts.resumed
        assert report["charter"] == ERA
        assert "store-2" in report["keepers"]
        system.take("session-1", epoch=known_epoch(system))
        system.until("session-1", state="open", copies=3)
        assert read(system) == [b"1"]
