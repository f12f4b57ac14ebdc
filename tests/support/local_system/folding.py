"""Fills a system with messages that can be folded, waits until they are, and repeats them. It knows no stored format."""

import asyncio
import contextlib
import hashlib
import json
import os
import subprocess
import sys
import time
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Sequence
from pathlib import Path
from typing import Any, NamedTuple

from local_system.bare import NEW, PATIENCE_S, TOKEN, BareSystem
from local_system.trimming import SMALL
from local_system.waiting import eventually
from trilogue import wire
from trilogue.actors.net.dialling import connect
from trilogue.actors.protocol.errors import TrilogueError
from trilogue.actors.protocol.format.refusals import Code
from trilogue.actors.protocol.limits import tuned
from trilogue.client import SyncClient
from trilogue.cluster.files import ClusterRecord, write_record

PATIENT = tuned(SMALL, member_lag_ms=60_000, redis_timeout_ms=120_000)
"""A slow store stays a replica. Without a Supervisor, a replaced store would keep its files as they are."""
FOLDS_SOON = tuned(PATIENT, key_honoured_ms=1_500, clock_tolerance_ms=1_000, erase_every_ms=500)
ROOMS = ("room-a", "room-b", "room-" + "c" * 200)
KEPT = "kept"
"""A session that is never trimmed."""
SENDERS = "ann", "bob", "cy"
BODY_BYTES = 300
RECORDS_PER_ROUND = 12
"""In each room."""
RETRIES_AT_ONCE = 200
IDLE_S = 5
"""Long enough for an idle store to flush its index, after which it removes the folded records."""


class Numbered(NamedTuple):
    """A sender's message. One without a body is an abandoned number."""

    session: str
    sender_id: str
    n: int
    body: bytes = b""
    key: str | None = None

    def submit(self, number: int) -> wire.Submit:
        """Each sender has a stream in each session, whose numbers have gaps."""
        batch = wire.Batch(self.session, self.sender_id, "", 2 * self.n, 0, 0, 0, [self.body], [self.key])
        secret = hashlib.sha256(f"{self.sender_id} {self.session}".encode()).hexdigest()  # A room's name is too long for one.
        return wire.Submit(number, batch, secret, 2 * self.n - 2, [] if self.body else [0])


class Ledger:
    """Sends numbered messages as a client does, and notes the seq that each must have. It works through failovers."""

    def __init__(self, writer_of: Callable[[str], str], token: str) -> None:
        """`writer_of` returns the address of a session's current writer."""
        self.writer_of = writer_of
        self.seqs: dict[Numbered, int] = {}
        self.heads = dict.fromkeys((*ROOMS, KEPT), 0)
        self._token = token
        self._numbers: dict[tuple[str, str], int] = {}
        self._rounds = 0

    def write(self, rounds: int) -> None:
        """Write at least one frame in each round, in which senders alternate. Most rounds have no message that is kept."""
        for _ in range(rounds):
            self._rounds += 1
            planned = dict(one for room in ROOMS for one in self._round(room))
            if self._rounds % 8 == 0:
                planned |= [self._message(KEPT, SENDERS[0])]
            seqs = self._exchange(planned)
            # Streams may overtake each other, so a session's new seqs may be distributed differently.
            assert _outline(seqs) == _outline(planned)
            self.seqs |= seqs

    def _round(self, room: str) -> Iterator[tuple[Numbered, int]]:
        for k in range(RECORDS_PER_ROUND - 3):
            yield self._message(room, SENDERS[k * self._rounds // 2 % len(SENDERS)])
        yield self._next(room, SENDERS[self._rounds % len(SENDERS)]), 0
        first, seq = self._message(room, SENDERS[0], key=f"key-{self._rounds}")
        yield first, seq
        yield self._next(room, SENDERS[1], first.body, first.key), seq

    def _message(self, session: str, sender_id: str, key: str | None = None) -> tuple[Numbered, int]:
        self.heads[session] += 1
        return self._next(session, sender_id, body_of(self.heads[session]), key), self.heads[session]

    def _next(self, session: str, sender_id: str, body: bytes = b"", key: str | None = None) -> Numbered:
        n = self._numbers[session, sender_id] = self._numbers.get((session, sender_id), 0) + 1
        return Numbered(session, sender_id, n, body, key)

    def trim(self, client: SyncClient) -> None:
        """Trim all messages of the rooms."""
        for room in ROOMS:
            client.trim(room, before=self.heads[room] + 1)

    def check_retries(self) -> None:
        """Repeat every number, as a message even if it was abandoned. Each must get its original seq."""
        retries = [(one._replace(body=one.body or b"late"), seq) for one, seq in self.seqs.items()]
        for at in range(0, len(retries), RETRIES_AT_ONCE):
            wanted = dict(retries[at : at + RETRIES_AT_ONCE])
            assert self._exchange(wanted) == wanted

    def check(self, client: SyncClient) -> None:
        """Check retries, what is readable, and that all numbering continues."""
        self.check_retries()
        assert client.heads(self.heads) == self.heads
        kept = client.history(KEPT, limit=self.heads[KEPT] + 1)
        assert [one.body for one in kept] == [body_of(seq) for seq in range(1, self.heads[KEPT] + 1)]
        assert [client.history(room, last=5) for room in ROOMS] == [[]] * len(ROOMS)
        self.write(1)
        self.trim(client)

    def _exchange(self, messages: Iterable[Numbered]) -> dict[Numbered, int]:
        """Send the messages until each is acked, and return their seqs."""
        waiting, seqs = {one[:3]: one for one in messages}, {}

        def is_done() -> bool:
            writers = {session: self.writer_of(session) for session in {one.session for one in waiting.values()}}
            for address in {*writers.values()}:
                some = {number: one for number, one in waiting.items() if writers[one.session] == address}
                with contextlib.suppress(TrilogueError, TimeoutError):
                    asyncio.run(self._attempt(address, some, seqs))
            for number in [number for number, one in waiting.items() if one in seqs]:
                del waiting[number]
            return not waiting

        eventually(is_done, PATIENCE_S, lambda: f"{len(waiting)} messages are acked, such as {next(iter(waiting))}")
        return seqs

    async def _attempt(self, address: str, waiting: dict[tuple[Any, ...], Numbered], seqs: dict[Numbered, int]) -> None:
        """Use one connection, until all messages are acked, one is refused temporarily, or the connection closes."""
        heard: asyncio.Queue[wire.Message | None] = asyncio.Queue()
        connection = await connect(
            address, self._token, on_message=lambda _, one: heard.put_nowait(one), on_closed=lambda *_: heard.put_nowait(None)
        )
        sent = [*waiting.values()]
        with contextlib.closing(connection):
            while waiting and (message := await asyncio.wait_for(heard.get(), 10)):
                if isinstance(message, wire.Open):
                    for number, one in enumerate(sent, 1):
                        connection.send(one.submit(number))
                elif isinstance(message, wire.Acked):
                    if message.id and (one := waiting.pop(sent[message.id - 1][:3], None)):
                        assert not any(note.code for note in message.notes), message
                        [seqs[one]] = message.seqs
                elif isinstance(message, wire.Refused):
                    assert message.code == Code.UNAVAILABLE, message
                    return


def _outline(seqs: dict[Numbered, int]) -> tuple[object, ...]:
    """Return the seqs that each session has used, the messages that share one, and those that have none."""
    sharing = defaultdict(set)
    for one, seq in seqs.items():
        sharing[one.session, seq].add(one)
    return sharing.keys(), {frozenset(some) for some in sharing.values()}, {one for one, seq in seqs.items() if not seq}


def body_of(seq: int) -> bytes:
    return (b"message %d " % seq).ljust(BODY_BYTES, b".")


def mentions(store: Path, text: str) -> int:
    """Count how often the store's journal has this text. Each record of a session has that session's name."""
    while True:
        with contextlib.suppress(FileNotFoundError):  # Compaction has removed a file.
            return sum(path.read_bytes().count(text.encode()) for path in store.glob("journal-*.trl"))


def close_journal_file(client: SyncClient) -> None:
    """Write and trim more than one journal file holds, because stores compact only closed files."""
    count = FOLDS_SOON.journal_file_bytes // FOLDS_SOON.body_bytes_max + 1
    acks = [client.send("filler", bytes(FOLDS_SOON.body_bytes_max)) for _ in range(count)]
    client.trim("filler", before=acks[-1].seq + 1)


def until_folded(client: SyncClient, stores: Iterable[Path], records: dict[str, int]) -> None:
    """Wait until each store has less than a quarter of the records that were written for each of these names."""
    stores, close_at_s = list(stores), 0.0

    def unfolded() -> dict[tuple[str, str], int]:
        counts = {(store.name, name): mentions(store, name) for store in stores for name in records}
        return {(store, name): count for (store, name), count in counts.items() if 4 * count >= records[name]}

    def is_folded() -> bool:
        nonlocal close_at_s
        if time.monotonic() >= close_at_s:
            close_journal_file(client)
            close_at_s = time.monotonic() + IDLE_S
        return not unfolded()

    eventually(is_folded, PATIENCE_S, lambda: f"{records} are folded: {unfolded()}")


def fold_rooms(client: SyncClient, ledger: Ledger, stores: Iterable[Path]) -> None:
    """Trim the rooms, and wait until they are folded."""
    ledger.trim(client)
    until_folded(client, stores, {room: sum(one.session == room for one in ledger.seqs) for room in ROOMS})


def command(*arguments: object, environment: dict[str, str] | None = None) -> dict[str, Any]:
    """Run a `trilogue` command that must succeed, and return its report."""
    line = [sys.executable, "-m", "trilogue.cluster", *map(str, arguments), "--json"]
    done = subprocess.run(line, env=environment, stdin=subprocess.DEVNULL, capture_output=True, text=True, timeout=PATIENCE_S)
    assert done.returncode == 0, done.stdout + done.stderr
    return dict(json.loads(done.stdout))


class FoldingSystem(BareSystem):
    """A `BareSystem` with small journal files, a spare store, a spare SessionActor and a ledger. It serves inside its block."""

    def __init__(self, root: Path, record: ClusterRecord = NEW) -> None:
        record = record._replace(stores=4, first_stores=3, spare_sessions=1)
        super().__init__(root, stores=4, sessions=2, limits=FOLDS_SOON, record=record)
        self.writer = "session-0"
        self.ledger = Ledger(lambda _: self.address_of(self.writer), TOKEN)
        write_record(root, record)
        (root / "token").write_text(TOKEN)

    def __enter__(self) -> FoldingSystem:
        try:
            self._start_all(0, self.stores[: self.record.first_stores])
        except BaseException:
            self.end()
            raise
        return self

    def __exit__(self, *_: object) -> None:
        """Fail if an actor has crashed, which a spare would otherwise hide."""
        self.end()
        for log in (self.root / f"{name}.log" for name in (*self.stores, *self.sessions)):
            assert "Traceback" not in log.read_text(), log.read_text()

    def _start_all(self, epoch: int, replicas: Sequence[str]) -> None:
        """Start the spare store last, or it would replace a replica that starts slowly."""
        self.start(*replicas, *self.sessions)
        self.take(self.writer, epoch=epoch)
        self.until_whole()
        [spare] = {*self.stores} - {*replicas}
        self.start(spare)
        eventually(lambda: self.status(spare), PATIENCE_S, "the spare store responds")

    @property
    def environment(self) -> dict[str, str]:
        """The environment in which programs and commands find this system."""
        found = {"TRILOGUE_ADDRESS": ",".join(self.addresses), "TRILOGUE_TOKEN_FILE": str(self.root / "token")}
        return {**os.environ, **found, "XDG_STATE_HOME": str(self.root / "state")}

    def sync_client(self, sender: str = "operator") -> SyncClient:
        address = ",".join(self.addresses)
        return SyncClient(sender, address=address, token=TOKEN, limits=FOLDS_SOON, connect_timeout_s=PATIENCE_S)

    def until_whole(self) -> list[Path]:
        """Wait until three replicas have the whole log, and return their directories."""
        status = self.until(self.writer, state="open", members=lambda all_: len(all_) == 3, ranges=lambda all_: len(all_) == 1)
        return [self.root / store for store in status["members"]]

    def fold(self) -> None:
        """Trim the ledger's rooms, and wait until all replicas have folded them."""
        with self.sync_client() as client:
            fold_rooms(client, self.ledger, self.until_whole())

    def check(self) -> None:
        with self.sync_client() as client:
            self.ledger.check(client)

    def replace_writer(self) -> None:
        """`kill -9` the writer, and let the spare take over."""
        epoch, killed = self.until(self.writer, state="open")["epoch"], self.writer
        self.kill(killed)
        [self.writer] = {*self.sessions} - {killed}
        self.take(self.writer, epoch=epoch)
        self.start(killed)

    @contextlib.contextmanager
    def stopped(self) -> Iterator[list[Path]]:
        """`kill -9` all processes, yield the replicas' directories, and start again."""
        replicas, epoch = self.until_whole(), self.until(self.writer, state="open")["epoch"]
        self.end()
        yield replicas
        self._start_all(epoch, [path.name for path in replicas])

    def delete_indexes(self) -> None:
        """Restart the system without the files that the stores can rebuild."""
        with self.stopped():
            for path in [*self.root.glob("store-*/index.db*"), *self.root.glob("store-*/journal-*.sum")]:
                path.unlink()

    def verify(self) -> None:
        """Run `trilogue verify` on the running system, stop the system, and run it on the files."""
        assert command("verify", "--address", ",".join(self.addresses), environment=self.environment)["ok"]
        self.end()
        assert command("verify", "--data", self.root)["ok"]
