"""Stores and SessionActors as plain processes, without Ray or a Supervisor. The test starts them and assigns partitions.

Each process runs ``bare_actor``.
"""

import asyncio
import json
import os
import re
import signal
import subprocess
import sys
from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import asdict
from pathlib import Path
from types import MappingProxyType, TracebackType
from typing import Any

from local_system.ports import Reservation
from local_system.waiting import eventually
from trilogue import wire
from trilogue.actors.net.connection import Refused
from trilogue.actors.net.dialling import connect
from trilogue.actors.protocol.errors import TrilogueError
from trilogue.actors.protocol.limits import DEFAULT_LIMITS, Limits
from trilogue.client import Ack, Client
from trilogue.cluster.files import ClusterRecord

TOKEN = "the token"
NEW = ClusterRecord("c", 7, 1, 3, 0, "now", 0, 3, 1)
"""A record for one partition with three copies. The number of stores is passed separately."""

PATIENCE_S = 300.0
NO_TIMEOUTS = Limits(request_timeout_ms=3_600_000, handshake_timeout_ms=3_600_000)
"""Limits under which requests effectively never time out, so a lost response hangs the test instead of being retried."""
CLOCK = "clock"
"""The name of the file that holds the wall clock offset in seconds."""
PARSE_ERROR = re.compile("unknown shape|of this shape|malformed|cannot parse|ProtocolError")


class BareSystem:
    """A system without Ray. `start` starts actors, and `take` assigns a partition. All processes are killed on exit."""

    def __init__(
        self, root: Path, *, stores: int, sessions: int = 1, record: ClusterRecord = NEW, limits: Limits = DEFAULT_LIMITS,
        urls: Mapping[str, str] = MappingProxyType({}),
    ) -> None:  # fmt: skip
        """Put the stores in `root`, or at `urls`. The store and spare counts in `record` are ignored."""
        self._urls = urls
        self.root = root
        self.record = record
        self.stores = tuple(f"store-{k}" for k in range(1, stores + 1))
        self.sessions = tuple(f"session-{k}" for k in range(sessions))
        self.limits = limits
        names = *self.stores, *self.sessions
        self._reservation = Reservation(len(names))  # An actor whose port is taken would listen where nobody finds it.
        self._addresses = {name: f"127.0.0.1:{port}" for name, port in zip(names, self._reservation.ports, strict=True)}
        self._processes: dict[str, subprocess.Popen[bytes]] = {}

    def __enter__(self) -> BareSystem:
        return self

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None) -> None:
        self.end()

    def end(self) -> None:
        """`kill -9` all running processes, and release their ports."""
        self.kill(*self._processes)
        self._reservation.release()

    def start(self, *names: str, code: Path | None = None) -> None:
        """Start these actors without waiting for them. `code` selects another version (see ``next_version``)."""
        for name in names:
            config = json.dumps(self._config(name))
            command = [sys.executable, "-m", "local_system.bare_actor", config, str(self.root / CLOCK)]
            places = str(code or ""), str(Path(__file__).parents[1]), os.environ.get("PYTHONPATH")
            path = os.pathsep.join(filter(None, places))
            with (self.root / f"{name}.log").open("ab") as log:
                self._processes[name] = subprocess.Popen(
                    command, env={**os.environ, "PYTHONPATH": path}, stdout=log, stderr=log
                )

    def restart(self, name: str, code: Path | None = None) -> None:
        """`kill -9` the actor unless it has exited, and start it again."""
        self.kill(name)
        self.start(name, code=code)

    def has_exited(self, name: str) -> bool:
        """Return whether the actor's process has exited by itself."""
        return self._processes[name].poll() is not None

    def set_clocks(self, wrong_by_s: int) -> None:
        """Offset the wall clocks of all the system's processes by `wrong_by_s` seconds."""
        new = self.root / "clock.new"
        new.write_text(str(wrong_by_s))
        new.replace(self.root / CLOCK)

    def kill(self, *names: str) -> None:
        """`kill -9` these actors simultaneously."""
        processes = [self._processes.pop(name) for name in names]
        for process in processes:
            process.send_signal(signal.SIGKILL)
        for process in processes:
            process.wait(PATIENCE_S)

    def pause(self, name: str) -> None:
        """SIGSTOP the actor. Its connections stay open but unresponsive. It is killed at teardown."""
        self._processes[name].send_signal(signal.SIGSTOP)

    def resume(self, name: str) -> None:
        """Let a paused actor continue."""
        self._processes[name].send_signal(signal.SIGCONT)

    def take(self, session: str, partition: int = 0, epoch: int = 0) -> None:
        """Order the SessionActor, as soon as it responds, to take over the partition from the writer of `epoch`."""
        eventually(lambda: self.ask(session, wire.Take(partition, epoch)) != "", PATIENCE_S, f"{session} accepts the order")

    def until(self, session: str, **wanted: Any) -> dict[str, Any]:
        """Wait until the SessionActor's status matches `wanted` (values or predicates), and return the status."""

        def as_wanted() -> dict[str, Any]:
            status = self.status(session)
            shown = all(key in status and (v(status[key]) if callable(v) else status[key] == v) for key, v in wanted.items())
            return status if shown else {}

        return eventually(as_wanted, PATIENCE_S, lambda: f"{session} shows {wanted}: {self.status(session)}")

    def status(self, name: str) -> dict[str, Any]:
        """Return the actor's status, or an empty dict if it does not respond."""
        return self.ask(name, wire.Status()) or {}

    def ask(self, name: str, request: wire.Request[Any]) -> Any:
        """Send a request to an actor. Return the response, or an empty string if there is none."""

        async def asked() -> Any:
            connection = await connect(self._addresses[name], TOKEN, on_message=_nothing, on_closed=_nothing)
            try:
                return await connection.request(request)
            finally:
                connection.close()

        try:
            return asyncio.run(asked())
        except TrilogueError, Refused:
            return ""

    def client(self, sender: str, outbox: Path | None = None, limits: Limits = DEFAULT_LIMITS) -> Client:
        """A client of this system."""
        address = ",".join(self.addresses)
        return Client(sender, outbox=outbox, address=address, token=TOKEN, limits=limits, connect_timeout_s=PATIENCE_S)

    async def retried(
        self, owner: str, handed_over: Iterable[tuple[Ack, bytes]]
    ) -> dict[tuple[str, str, int], tuple[int, bool]]:
        """Probe for these messages under their original numbers. Return {(session, sender_id, n): (seq, duplicate)}."""
        handed_over = [*handed_over]
        found: dict[tuple[str, str, int], tuple[int, bool]] = {}
        opened, done = asyncio.Event(), asyncio.Event()

        def heard(_: Any, message: wire.Message) -> None:
            if isinstance(message, wire.Open):
                opened.set()
            elif isinstance(message, wire.Acked) and message.id:
                ack, _ = handed_over[message.id - 1]
                found[ack.session, ack.sender_id, ack.n] = message.seqs[0], message.notes[0].number
                if len(found) == len(handed_over):
                    done.set()

        async with asyncio.timeout(PATIENCE_S):
            connection = await connect(self.address_of(owner), TOKEN, on_message=heard, on_closed=_nothing)
            await opened.wait()
            for number, (ack, body) in enumerate(handed_over, 1):
                origin = ack.sender_id.removeprefix(ack.sender)
                connection.send(wire.Submit(number, wire.Batch(ack.session, ack.sender, origin, ack.n, 0, 0, 0, [body]), ""))
            await done.wait()
            connection.close()
        return found

    def parse_errors(self) -> list[str]:
        """Return the log lines in which an actor reports a message that it could not parse."""
        return [line for log in self.root.glob("*.log") for line in log.read_text().splitlines() if PARSE_ERROR.search(line)]

    def address_of(self, name: str) -> str:
        """Return the address on which the actor listens or will listen."""
        return self._addresses[name]

    @property
    def addresses(self) -> list[str]:
        """The addresses of all actors."""
        return list(self._addresses.values())

    def _config(self, name: str) -> dict[str, Any]:
        record = self.record
        # As under Ray, each version uses its own defaults.
        limits = {name: value for name, value in asdict(self.limits).items() if value != getattr(DEFAULT_LIMITS, name)}
        common = {
            "name": name, "cluster_id": record.cluster, "log_id": record.log_id, "partitions": record.partitions,
            "token": TOKEN, "listen": self._addresses[name], "limits": limits,
        }  # fmt: skip
        if name in self.stores:
            url = self._urls.get(name, "")
            return {**common, "directory": str(self.root / name), "allow_tmpfs": True, "url": url}
        options = {name: getattr(record, name) for name in ("copies", "min_copies", "keep_s", "keep_bytes")}
        if record.keep_rules:  # Earlier releases have no such field.
            options["keep_rules"] = record.keep_rules
        if 0 < record.first_stores < len(self.stores):
            options["first_stores"] = self.stores[: record.first_stores]
        return {**common, **options, "stores": self.stores, "book": self._addresses}


@contextmanager
def serving(root: Path, *, stores: int = 3, limits: Limits = DEFAULT_LIMITS) -> Iterator[BareSystem]:
    """Yield a system whose only partition is open on session-0, with session-1 as a spare."""
    with BareSystem(root, stores=stores, sessions=2, limits=limits) as system:
        system.start(*system.stores, *system.sessions)
        system.take("session-0")
        system.until("session-0", state="open")
        yield system


def _nothing(*_: Any) -> None:
    """Discard an actor's unsolicited message."""
