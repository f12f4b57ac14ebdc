"""An acceptor's votes survive a crash, and a damaged acceptor never votes."""

import asyncio
import shutil
import sqlite3
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import msgspec
import pytest

from raw_messages import raw, received
from trilogue import wire
from trilogue.actors.net.connection import Refused
from trilogue.actors.protocol.errors import Corrupt, DirectoryUnusable, NewerFormat, ProtocolError, WrongCluster
from trilogue.actors.protocol.format.refusals import Code
from trilogue.actors.protocol.limits import DEFAULT_LIMITS
from trilogue.actors.protocol.register.votes import ERA
from trilogue.actors.runtime.sqlite import open_sqlite
from trilogue.actors.store import acceptor as acceptors
from trilogue.actors.store.acceptor import FILE, Acceptor

VOTER_SET = {"store-1": "me", "store-2": "you", "store-3": "she"}
VALUE = [1, b"data", False]


class Opened:
    """An acceptor in a directory, which can be crashed and reopened."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.acceptor: Acceptor | None = None

    def open(self, fresh: str = "me", cluster: str = "cluster-a") -> Acceptor:
        self.acceptor = Acceptor.open(self.directory, cluster=cluster, fresh_acceptor=fresh, limits=DEFAULT_LIMITS)
        return self.acceptor

    def crash(self) -> None:
        """Simulate a kill by copying the files in their current state to a new directory."""
        after = self.directory.with_name(self.directory.name + "'")
        shutil.copytree(self.directory, after)
        self.close()
        self.directory = after

    def close(self) -> None:
        if self.acceptor is not None:
            self.acceptor.close()
            self.acceptor = None

    def ask(self, *asked: Any) -> Any:
        """Send the requests concurrently and return their responses, or the bare response if there is only one."""
        acceptor = self.acceptor
        assert acceptor is not None

        async def all_of_them() -> list[Any]:
            answers = (acceptor.answer(received(one)) for one in asked)
            return await asyncio.gather(*answers, return_exceptions=True)

        answers = asyncio.run(all_of_them())
        if len(asked) > 1:
            return answers
        if isinstance(answers[0], Exception):
            raise answers[0]
        return answers[0]


@pytest.fixture
def databases(monkeypatch: pytest.MonkeyPatch) -> list[sqlite3.Connection]:
    """The SQLite connections that are opened during the test."""
    found: list[sqlite3.Connection] = []

    def opened(*asked: Any) -> sqlite3.Connection:
        found.append(open_sqlite(*asked))
        return found[-1]

    monkeypatch.setattr(acceptors, "open_sqlite", opened)
    return found


@pytest.fixture
def one(tmp_path: Path) -> Iterator[Opened]:
    directory = tmp_path / "store"
    directory.mkdir()
    opened = Opened(directory)
    yield opened
    opened.close()


@pytest.fixture
def founded(one: Opened) -> Opened:
    one.open()
    one.ask(wire.Found(1, VOTER_SET))
    return one


def test_new_acceptor_reports_its_id_and_no_voter_set(one: Opened) -> None:
    assert one.open().id == "me"
    assert one.ask(wire.VoterSet()) == ["me", 0, {}]
    assert one.ask(wire.VoterSet(3)) == ["me", 0, {}]


@pytest.mark.guarantee("G11")
def test_promise_survives_a_crash_between_prepare_and_accept(founded: Opened) -> None:
    assert founded.ask(wire.Prepare(1, "k", 5, "p")) == [True, [5, "p"], [0, ""], None]
    founded.crash()
    assert founded.open("another").id == "me"
    assert founded.ask(wire.Accept(1, "k", 4, "q", VALUE)) == [False, [5, "p"]]
    assert founded.ask(wire.Accept(1, "k", 5, "p", VALUE)) == [True, [5, "p"]]


@pytest.mark.guarantee("G2")
def test_accepted_value_survives_a_crash(founded: Opened) -> None:
    founded.ask(wire.Accept(1, "k", 5, "p", VALUE))
    founded.crash()
    founded.open()
    assert founded.ask(wire.Prepare(1, "k", 6, "q")) == [True, [6, "q"], [5, "p"], VALUE]


@pytest.mark.guarantee("G8")
def test_queued_requests_are_refused_on_close(founded: Opened) -> None:
    acceptor = founded.acceptor
    assert acceptor is not None

    async def close_while_asked() -> Any:
        asked = asyncio.create_task(acceptor.answer(wire.VoterSet([])))
        await asyncio.sleep(0)
        acceptor.close()
        return await asyncio.gather(asked, return_exceptions=True)

    (answer,) = asyncio.run(close_while_asked())
    assert isinstance(answer, Refused)
    assert answer.code == Code.UNAVAILABLE


def test_voter_sets_survive_a_crash(founded: Opened) -> None:
    founded.ask(wire.Found(2, {"store-1": "me"}))
    founded.crash()
    founded.open()
    assert founded.ask(wire.VoterSet()) == ["me", 2, {"store-1": "me"}]
    assert founded.ask(wire.VoterSet(1)) == ["me", 1, VOTER_SET]
    assert founded.acceptor is not None
    assert founded.acceptor.status() == {"acceptor": "me", "charter": 2, "acceptors": ["store-1"], "member": True}


def test_wiped_directory_yields_a_new_acceptor_that_does_not_vote(founded: Opened) -> None:
    founded.close()
    for path in founded.directory.iterdir():
        path.unlink()
    assert founded.open("another").id == "another"
    founded.ask(wire.Found(1, VOTER_SET))
    with pytest.raises(Refused) as refused:
        founded.ask(wire.Prepare(1, "k", 1, "p"))
    assert refused.value.code == Code.CANNOT_TELL


def test_vote_in_an_unknown_voter_set_is_refused(founded: Opened) -> None:
    for asked in (wire.Prepare(2, "k", 1, "p"), wire.Accept(2, "k", 1, "p", VALUE)):
        with pytest.raises(Refused) as refused:
            founded.ask(asked)
        assert refused.value.code == Code.CANNOT_TELL


def test_different_voter_set_with_a_known_number_is_refused(founded: Opened) -> None:
    assert founded.ask(wire.Found(1, VOTER_SET)) is None
    with pytest.raises(Refused, match="founded by other"):
        founded.ask(wire.Found(1, {"store-1": "me"}))
    assert founded.ask(wire.VoterSet()) == ["me", 1, VOTER_SET]


@pytest.mark.guarantee("G9")
def test_voter_sets_from_before_a_rescue_are_read_only(
    founded: Opened,
) -> None:
    founded.ask(wire.Accept(1, "k", 5, "p", VALUE))
    answers = founded.ask(wire.Found(ERA, {"store-1": "me"}), wire.Prepare(1, "k", 6, "p"))
    assert answers[0] is None
    assert isinstance(answers[1], Refused)
    founded.crash()
    founded.open()
    for asked in (wire.Prepare(1, "k", 7, "p"), wire.Accept(1, "k", 7, "p", VALUE)):
        with pytest.raises(Refused) as refused:
            founded.ask(asked)
        assert refused.value.code == Code.DEPOSED
    assert founded.ask(wire.Prepare(1, "k", 0, "")) == [False, [5, "p"], [5, "p"], VALUE]
    assert founded.ask(wire.Prepare(ERA, "k", 1, "p"))[0]


def test_queued_requests_run_in_order_in_one_transaction(one: Opened, databases: list[sqlite3.Connection]) -> None:
    one.open()
    begun: list[str] = []
    databases[0].set_trace_callback(lambda text: begun.append(text) if text.startswith(("BEGIN", "COMMIT")) else None)
    answers = one.ask(
        wire.Found(1, VOTER_SET), wire.Found(1, {"a": "b"}), wire.Prepare(1, "k", 1, "p"),
        wire.Prepare(1, "k", 2, "q"), wire.Accept(1, "k", 1, "p", VALUE),
        wire.Prepare(2, "k", 1, "p"),
    )  # fmt: skip
    assert begun == ["BEGIN IMMEDIATE", "COMMIT"]
    assert answers[0] is None
    assert isinstance(answers[1], Refused)
    assert answers[2:5] == [[True, [1, "p"], [0, ""], None], [True, [2, "q"], [0, ""], None], [False, [2, "q"]]]
    assert isinstance(answers[5], Refused)


def test_acceptor_on_a_full_disk_refuses_requests_without_storing_anything(
    databases: list[sqlite3.Connection], founded: Opened
) -> None:
    (pages,) = databases[0].execute("PRAGMA page_count").fetchone()
    databases[0].execute(f"PRAGMA max_page_count = {pages}")
    big = [1, bytes(DEFAULT_LIMITS.register_data_bytes_max), False]
    answers = founded.ask(wire.Prepare(1, "k", 1, "p"), wire.Accept(1, "k", 1, "p", big))
    assert [answer.code for answer in answers] == [Code.FULL, Code.FULL]
    assert founded.ask(wire.Prepare(1, "k", 0, "")) == [False, [0, ""], [0, ""], None]


@pytest.mark.parametrize(
    ("message_type", "arguments"),
    [
        (wire.VoterSet, ["x"]), (wire.Found, [0, {"a": "b"}]),
        (wire.Found, [1, []]), (wire.Prepare, [1, "k", 1]), (wire.Prepare, [1, "", 1, "p"]),
        (wire.Prepare, [1, "k", -1, "p"]), (wire.Accept, [1, "k", 1, "p", None]),
        (wire.Accept, [1, "k", 1, "p", [1, bytes(DEFAULT_LIMITS.register_data_bytes_max + 1), False]]),
        (wire.Prepare, [2**62, "k", 1, "p"]), (wire.VoterSet, [2**62]),
        (wire.Prepare, [True, "k", 1, "p"]),
    ],
)  # fmt: skip
def test_malformed_request_is_refused_immediately(founded: Opened, message_type: type, arguments: list[Any]) -> None:
    with pytest.raises((ProtocolError, msgspec.ValidationError)):
        founded.ask(raw(message_type, *arguments))


# ---------------------------------------------------------------------- damaged and foreign files


def alter(one: Opened, *statements: str) -> None:
    database = sqlite3.connect(one.directory / FILE)
    for statement in statements:
        database.execute(statement)
    database.commit()
    database.close()


@pytest.mark.parametrize(
    ("version", "error", "line"), [(2, NewerFormat, "upgrade"), (0, DirectoryUnusable, "use the version that wrote it")]
)
def test_acceptor_file_of_another_format_is_left_unchanged(
    founded: Opened, version: int, error: type[Exception], line: str
) -> None:
    founded.close()
    alter(founded, f"PRAGMA user_version = {version}")
    with pytest.raises(error, match=line):
        founded.open()


def test_register_of_another_cluster_is_refused(founded: Opened) -> None:
    founded.close()
    with pytest.raises(WrongCluster, match="another directory"):
        founded.open(cluster="cluster-b")


@pytest.mark.parametrize(
    "statement",
    [
        "UPDATE cells SET cell = x'00'",
        "UPDATE cells SET key = 'other'",
        "UPDATE charters SET number = 9",
        "DELETE FROM acceptor",
        "PRAGMA application_id = 7",
    ],
)
def test_damaged_row_is_found_when_the_file_is_opened(founded: Opened, statement: str) -> None:
    founded.ask(wire.Accept(1, "k", 5, "p", VALUE))
    founded.close()
    alter(founded, statement)
    with pytest.raises(Corrupt, match="other voters of the metadata quorum still have its data"):
        founded.open()


@pytest.mark.parametrize("at", [0, 20, 100, 4096, 8192])
def test_acceptor_with_an_overwritten_file_never_votes(founded: Opened, at: int) -> None:
    founded.ask(wire.Accept(1, "k", 5, "p", VALUE))
    founded.close()
    path = founded.directory / FILE
    data = bytearray(path.read_bytes())
    data[at : at + 64] = b"\xa5" * 64
    path.write_bytes(data)
    with pytest.raises((Corrupt, DirectoryUnusable, NewerFormat)):
        founded.open()


def test_row_damaged_after_opening_stops_all_voting(founded: Opened) -> None:
    founded.ask(wire.Accept(1, "k", 5, "p", VALUE))
    alter(founded, "UPDATE cells SET crc = crc + 1")
    for key in ("k", "other"):
        with pytest.raises(Corrupt):
            founded.ask(wire.Prepare(1, key, 9, "p"))


def test_failure_to_create_the_file_is_reported(tmp_path: Path) -> None:
    with pytest.raises(DirectoryUnusable):
        Opened(tmp_path / "missing").open()


def test_interrupted_file_creation_yields_a_new_acceptor(one: Opened) -> None:
    (one.directory / acceptors.FILE).touch()
    assert one.open("fresh").id == "fresh"
