"""Seeded mixes of everything that changes stored data. After each step, every way of reading must agree with the model.

A seed's lowest bits choose its optional steps, so that one feature's fault does not hide another's. A failure lists its steps.
"""

import copy
import json
import random
from dataclasses import dataclass, field
from pathlib import Path
from typing import NamedTuple

import pytest
from lifecycle_model import CALL, EXPIRING, Model, Row, Rows
from lifecycle_system import Account, System, plain

from trilogue.actors.protocol.errors import WrongCluster
from trilogue.client import HistoryTrimmed, ImportConflict, InvalidRange, Prefix
from trilogue.cluster import import_messages
from unread import numbers_of

pytestmark = pytest.mark.part("gate")

ROOMS = ("room-1", "room-2")
SENT_TO = (*ROOMS, EXPIRING, "order")
ACCOUNTS = ("ann", "bob")
SESSIONS = (*SENT_TO, "mail", *(f"Account/{who}" for who in ACCOUNTS))
KEYS = (None, "first", "second")
WEIGHTS = {
    "send": 6, "call": 3, "transfer": 2, "edit": 2, "mark_read": 1, "delete": 2, "forget": 2, "retain": 1,
    "import_file": 4, "continue_export": 3, "continue_cursor": 3, "back_up": 1, "restore": 2, "move": 1,
}  # fmt: skip
OPTIONAL_BY_BIT = {"import_file": 1, "move": 1, "delete": 2, "forget": 2, "back_up": 4, "restore": 4}
SEEDS = (1, 2, 4, 7, 15)
STEPS = 60


@dataclass
class Resumable:
    """An export or a cursor, and the rows that it has."""

    handle: Path | str | None = None
    rows: Rows = field(default_factory=dict)
    step: int = 0
    may_be_refused: bool = False


class Backup(NamedTuple):
    directory: Path
    model: Model
    step: int


def expected(rows: Rows) -> list[tuple]:
    return [(name, seq, row.sender, row.body) for (name, seq), row in sorted(rows.items())]


class Run:
    """Applies each step to the system and to the model."""

    def __init__(self, seed: int, folder: Path) -> None:
        self.random, self.folder = random.Random(seed), folder
        self.model = Model()
        self.steps: list[str] = []
        self.kept = 0
        self.files: list[tuple[str, Path, list[tuple[str, bytes]]]] = []
        self.backup: Backup | None = None
        self.resumables = {kind: Resumable() for kind in ("export", "follow", "dataset")}
        self.system = System(folder, partitions=2)
        self.system.start_workers()

    def take(self, step: str) -> None:
        self.steps.append(step)
        getattr(self, step)()
        self.system.test.settle()
        if self.kept:
            self.model.expire(self.kept)
            self.system.wait_for_retention(EXPIRING, self.model.sessions[EXPIRING].first)
        self.check_system()
        self.check_session(self.random.choice(SESSIONS))

    def choose(self, options):
        choice = self.random.choice(options)
        self.steps[-1] += f" {choice}"
        return choice

    def new_body(self, index: int = 0) -> bytes:
        return b"body %d.%d" % (len(self.steps), index)

    # ------------------------------------------------------------------ writing

    def send(self) -> None:
        name, key = self.choose(SENT_TO), self.choose(KEYS)
        body = key.encode() if key else self.new_body()
        ack = self.system.client.send(name, body, key=key)
        earlier = self.model.sessions[name].keys.get(key)
        assert (ack.seq, ack.duplicate) == (earlier or self.model.append(name, Row("test", body), key), bool(earlier))

    def call(self) -> None:
        who, key = self.choose(ACCOUNTS), self.choose(KEYS)
        session = self.model.sessions[f"Account/{who}"]
        seq = session.keys.get(key) or self.model.append(f"Account/{who}", Row("test", CALL, 100), key)
        assert self.system.client.actor(Account, who).deposit.options(key=key)(100) == session.balance(seq)

    def transfer(self) -> None:
        payer, payee = self.choose([ACCOUNTS, ACCOUNTS[::-1]])
        amount = len(self.steps)
        self.system.client.actor(Account, payer).transfer(payee, amount)
        self.model.append(f"Account/{payer}", Row("test", CALL, -amount))
        self.model.append(f"Account/{payee}", Row(f"@bank/Account/{payer}", CALL, amount))

    def edit(self) -> None:
        rows = self.model.readable().items()
        if places := sorted(place for place, row in rows if place[0] in (*ROOMS, EXPIRING) and row.body):
            name, seq = self.choose(places)
            # An export misses a new body that expires before its next run, so these messages are only erased.
            body = None if name == EXPIRING else self.choose([None, self.new_body()])
            if body:
                self.system.client.replace(name, seq, body)
            else:
                self.system.client.erase(name, seq)
            self.model.edit(name, seq, body)

    def mark_read(self) -> None:
        name = self.choose(SENT_TO)
        seq = max(self.model.positions.get(name, 0), self.choose(range(self.model.sessions[name].head + 1)))
        if seq <= self.model.sessions[name].head:
            self.system.client.read(name, seq, member="reader")
            self.model.positions[name] = seq

    # ------------------------------------------------------------------ removing

    def delete(self) -> None:
        name = self.choose((*SENT_TO, "mail"))
        self.system.client.delete(name)
        self.model.delete(name)

    def forget(self) -> None:
        name = self.choose(SESSIONS)
        self.system.client.forget(name)
        self.model.delete(name, forgets=True)

    def retain(self) -> None:
        self.kept = self.choose([0, 1, 3])
        self.system.keep(EXPIRING, self.kept)

    # ------------------------------------------------------------------ copying

    def import_file(self) -> None:
        if not self.files or self.choose(["new", "new", "repeated"]) == "new":
            name, path = self.random.choice((*SENT_TO, "mail", "mail")), self.folder / f"rows-{len(self.steps)}"
            sender = "@shop/order" if name == "mail" else "test"
            rows = [(sender, self.new_body(index)) for index in range(self.random.randint(1, 4))]
            lines = (json.dumps({"session": name, "sender": sender, "body": body.decode()}) for sender, body in rows)
            path.write_text("\n".join(lines))
            self.files.append((name, path, rows))
            index = -1
        else:
            index = self.random.randrange(len(self.files))
        name, path, rows = self.files[index]
        self.steps[-1] += f" {path.name} into {name}"
        if self.model.import_file(name, path.name, rows):
            import_messages(path, progress=lambda _: None)
        else:
            with pytest.raises(ImportConflict):
                import_messages(path, progress=lambda _: None)

    def resumed(self, kind: str, read):
        """Return the result of reading on. If a restore makes the system refuse that, read from the start."""
        earlier = self.resumables[kind]
        try:
            return earlier, read(earlier.handle)
        except (InvalidRange, WrongCluster) as refusal:
            if not earlier.may_be_refused or "restore" not in str(refusal):
                raise
        self.steps[-1] += " (refused)"
        return Resumable(), read(None)

    def continue_export(self) -> None:
        def export(place: Path | None) -> tuple[list[tuple], Path]:
            place = place or self.folder / f"export-{len(self.steps)}"
            return self.system.export(place), place

        earlier, (found, place) = self.resumed("export", export)
        rows = self.model.exported(earlier.rows)
        assert found == expected(rows), "the export differs"
        self.resumables["export"] = Resumable(place, rows, len(self.steps))

    def continue_cursor(self) -> None:
        kind = self.choose(["follow", "dataset"])
        earlier, (found, cursor) = self.resumed(kind, getattr(self.system, kind))
        seen, rows = {row.identity for row in earlier.rows.values()}, self.model.readable()
        assert found == expected({place: row for place, row in rows.items() if row.identity not in seen}), "a cursor skips"
        self.resumables[kind] = Resumable(cursor, earlier.rows | rows, len(self.steps))

    def back_up(self) -> None:
        self.backup = Backup(self.system.directory, copy.deepcopy(self.model), len(self.steps))
        self.restart(self.backup.directory)

    def restore(self) -> None:
        if self.backup is None:
            self.back_up()
            return
        self.model = copy.deepcopy(self.backup.model)
        for one in self.resumables.values():
            one.may_be_refused |= one.step > self.backup.step
        self.restart(self.backup.directory)

    def restart(self, origin: Path) -> None:
        self.system.test.close()
        self.system = System(self.folder, self.system.partitions, self.system.cluster, origin)
        self.system.keep(EXPIRING, self.kept)
        self.system.start_workers()

    def move(self) -> None:
        """Continue on a new system, with all that the export has."""
        self.continue_export()
        exported = self.resumables["export"]
        has_rule = bool(self.system.client.retention().rules)
        self.system.test.close()
        self.system = System(self.folder, partitions=self.choose([1, 2, 3]))
        if has_rule:  # A test system has no Supervisor that the import could ask for this.
            self.system.keep(EXPIRING, self.kept)
        import_messages(exported.handle, source_stopped=True, progress=lambda _: None)
        self.model = self.model.moved()
        self.files, self.backup = [], None
        self.resumables = {kind: Resumable() for kind in self.resumables}
        self.system.start_workers()

    # ------------------------------------------------------------------ checking

    def check_system(self) -> None:
        client, sessions = self.system.client, self.model.sessions
        assert client.heads(SESSIONS) == {name: sessions[name].head for name in SESSIONS}
        assert self.system.follow(None)[0] == expected(self.model.readable())
        listed = {one.session: (one.first_seq, one.last_seq) for one in client.sessions() if one.first_seq <= one.last_seq}
        assert listed == {name: (one.first, one.head) for name, one in sessions.items() if one.readable()}
        counts = {
            name: one
            for room in SESSIONS
            for name, one in client.unread_counts("reader", read=[Prefix("")], session=room).items()
        }
        assert numbers_of(counts) == self.model.unread()
        for who in ACCOUNTS:
            assert client.actor(Account, who).get() == sessions[f"Account/{who}"].balance()

    def check_session(self, name: str) -> None:
        session = self.model.sessions[name]
        rows = expected({(name, seq): row for seq, row in session.readable().items()})
        assert plain(self.system.client.history(name, last=2)) == rows[-2:]
        for after in (None, self.random.randint(min(1, session.head), session.head)):
            start = session.deleted if after is None else after
            wanted = [row for row in rows if row[1] > start]
            for way, read in self.system.session_readers(name, after, len(wanted)).items():
                if start + 1 < session.first:
                    with pytest.raises(HistoryTrimmed):
                        read()
                else:
                    assert plain(read()) == wanted, f"{way} of {name} after {after} differs"
        if rows and session.first == session.deleted + 1 and "/" not in name:
            assert self.system.over_http(name) == b"".join(body or b"" for *_, body in rows)


@pytest.mark.guarantee("G5", "G16", "G17", "G18")
@pytest.mark.case("1", "2", "4", "15", marks=pytest.mark.part("core"))  # Seed 7 has every kind of operation.
@pytest.mark.parametrize("seed", SEEDS)
def test_every_reader_agrees_with_the_model_while_data_is_deleted_copied_and_restored(seed: int, tmp_path: Path) -> None:
    run = Run(seed, tmp_path)
    kinds = [kind for kind in WEIGHTS if kind not in OPTIONAL_BY_BIT or seed & OPTIONAL_BY_BIT[kind]]
    try:
        for step in run.random.choices(kinds, [WEIGHTS[kind] for kind in kinds], k=STEPS):
            run.take(step)
    except BaseException as error:
        error.add_note("\n".join(f"{number}. {step}" for number, step in enumerate(run.steps, 1)))
        raise
    finally:
        run.system.test.close()
