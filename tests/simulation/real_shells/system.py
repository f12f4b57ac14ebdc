"""A simulated system: the product's real actors, disks that outlive their processes, and client programs.

Journals are on in-memory disks (``memory_medium``), and SQLite databases are in files. A restarted process gets a copy
of these files, which its predecessor cannot reach. Processes that exit are restarted, as Ray would do.
"""

import asyncio
import json
import re
import shutil
from collections import defaultdict
from collections.abc import Callable, Coroutine, Sequence
from functools import partial
from pathlib import Path
from typing import Any

from planting import plant

from history_checker import Register, StoreContents, read_register
from history_checker.journals import read_segments
from local_system.load import Config, Program
from real_shells.network import Network
from real_shells.world import Process, World
from trilogue.actors.config import SessionConfig, StoreConfig
from trilogue.actors.journal.medium import Buffer
from trilogue.actors.protocol.errors import Unavailable
from trilogue.actors.protocol.limits import Limits
from trilogue.actors.session.actor import SessionActor
from trilogue.actors.store import opening
from trilogue.actors.store.actor import StoreActor
from trilogue.client import Client
from trilogue.cluster.control.supervisor import Supervisor
from trilogue.cluster.files import SUPERVISOR, ClusterRecord, Desired, session_names, store_names
from trilogue.testing.memory_medium import MemoryDisk, MemoryMedium

TOKEN = "the token"
SEGMENT_BYTES = 64 * 1024
PORT = 7001
SESSIONS = [f"room-{k}" for k in range(4)]
GAP_MS = 150.0
_MARK = re.compile(rb"(client-\d+\.\d+\.\d+) ")
_EXPECTED = re.compile(r"partition \d+, epoch \d+: |a store has committed frames|.*JournalBroken: |.* has room again")
"""The legitimate reasons for a process to exit. Any other exit message indicates a bug."""


class Disk(MemoryDisk):
    """A store's disk, with a record of every message that was ever synced to it."""

    SYNC_S = 3e-4

    def __init__(self) -> None:
        super().__init__()
        self.synced: dict[str, int] = {}  # first word of the message body -> sync time in ns
        self.sync_s = self.SYNC_S


class Medium(MemoryMedium):
    """A storage backend on a `Disk`, with simulated latency."""

    def __init__(self, world: World, disk: Disk, directory: Path) -> None:
        super().__init__(disk, directory, SEGMENT_BYTES)
        self._world, self._written = world, disk

    def append(self, segment: int, offset: int, buffers: Sequence[Buffer], total: int, following: int = 0) -> None:
        super().append(segment, offset, buffers, total, following)
        world = self._world
        assert world.running is not None
        world.running.spend(self._written.sync_s * world.rng.uniform(0.5, 2))
        self._note_synced(b"".join(buffers))

    def resume(self, segment: int, end: int, *, cut: bool) -> None:
        super().resume(segment, end, cut=cut)
        self._note_synced(self._written.segments[segment][:end])  # A write whose sync failed may still be on the disk.

    def _note_synced(self, data: bytes | bytearray) -> None:
        now = round(self._world.clock() * 1e9)
        for mark in _MARK.findall(data):
            self._written.synced.setdefault(mark.decode(), now)


class Deployment:
    """A stand-in for the Supervisor's interface to Ray. The configuration never changes in these runs."""

    def __init__(self, system: System, desired: Desired) -> None:
        self._system, self._desired = system, desired

    def create(self, name: str, others: Sequence[str], *, is_needed: bool) -> str:
        """Start the process `name`, unless it is running."""
        self._system.start(name)
        return name

    def end(self, name: str) -> None:
        raise AssertionError(f"unexpected request to stop {name}")

    def change(self, record: ClusterRecord) -> Desired:
        raise AssertionError("unexpected configuration change")

    def newest(self) -> Desired:
        """Return the initial desired state."""
        return self._desired

    def adopt(self, record: ClusterRecord) -> Desired:
        raise AssertionError("unexpected configuration change")

    def moved(self, record: ClusterRecord) -> ClusterRecord:
        """Return the record unchanged, because stores never move."""
        return record

    def machines(self) -> dict[str, bool]:
        """Machines are not tracked in this simulation."""
        return {}

    def zones(self) -> dict[str, str]:
        return {}

    def releasable(self) -> dict[str, str] | None:
        return None


class System:
    """All processes of one system. They start immediately."""

    DEPLOYMENT = Deployment

    def __init__(self, world: World, record: ClusterRecord, limits: Limits, root: Path, clients: Sequence[str]) -> None:
        self.world, self.record, self._limits, self._root = world, record, limits, root
        self.network = Network(world)
        self.stores, self.sessions = store_names(record), session_names(record)
        self.clients = clients
        self.disks = {name: Disk() for name in self.stores}
        self.processes: dict[str, Process] = {}  # The latest process with each name.
        self.programs: dict[str, Program] = {}
        self.clock_offset_s: defaultdict[str, float] = defaultdict(float)  # Each machine's wall clock offset.
        self.away_until: defaultdict[str, float] = defaultdict(float)  # The time until which each machine is down.
        self._lives: defaultdict[str, int] = defaultdict(int)
        self._actors: dict[str, Any] = {}
        self._media: dict[Path, Medium] = {}
        plant([(opening, "FilesMedium", self._medium)])
        (root / "history").mkdir(parents=True)
        for name in (*self.stores, *self.sessions, SUPERVISOR, *self.clients):
            self.start(name)

    def _medium(self, directory: Path, _segment_bytes: int = 0, _reserve: object = None) -> Medium:
        """Replace a store's file backend. Each incarnation of the store gets a new instance."""
        medium = self._media.get(directory)
        if medium is None:
            medium = self._media[directory] = Medium(self.world, self.disks[directory.name], directory)
        return medium

    # ------------------------------------------------------------------ processes

    def start(self, name: str) -> None:
        """Start the process `name`, unless it is running."""
        if name in self.processes and self.processes[name].alive:
            return
        if self.away_until[name] > self.world.now:
            self.world.at(self.away_until[name], self.start, name)
            return
        self.programs.pop(name, None)
        former = self.directory(name)
        self._lives[name] += 1
        if former.exists():
            shutil.copytree(former, self.directory(name))
        else:
            self.directory(name).mkdir(parents=True)
        process = self.processes[name] = Process(self.world, name, self._ended, self.network)
        process.clock_offset_s = self.clock_offset_s[name]
        self.world.note("start", name)
        process.call_soon(self._begin, process)

    def directory(self, name: str) -> Path:
        """Return the directory of the current process `name`."""
        return self._root / str(self._lives[name]) / name

    def record_of(self, name: str) -> ClusterRecord:
        """Return the record from which the actor's configuration comes."""
        return self.record

    def _begin(self, process: Process) -> None:
        name, record, limits = process.name, self.record_of(process.name), self._limits
        common = (record.cluster, record.log_id)
        if name in self.clients:
            process.create_task(self._run_program(name)).add_done_callback(partial(self._program_ended, name))
        elif name in self.disks:
            self._actors[name] = StoreActor(StoreConfig(
                name, str(self.directory(name)), *common, record.partitions, TOKEN, f"{name}:{PORT}", allow_tmpfs=True,
                limits=limits,
            ))  # fmt: skip
        elif name == SUPERVISOR:
            desired = Desired(record, "", TOKEN, SUPERVISOR, ())
            self._actors[name] = Supervisor(desired, self, self.DEPLOYMENT(self, desired), limits)
        else:
            self._actors[name] = SessionActor(SessionConfig(
                name, record.partitions, *common, store_names(record), record.copies, record.min_copies, TOKEN,
                f"{name}:{PORT}", limits=limits, first_stores=self.stores[: record.first_stores], layouts=record.divisions,
            ), self)  # fmt: skip

    def _ended(self, process: Process) -> None:
        name = process.name
        exit_reason = process.stderr_lines[-1].partition(" exits: ")[2] if process.stderr_lines else ""
        self.world.note("end", name)
        if exit_reason and not _EXPECTED.match(exit_reason):
            self.world.problems.append(f"invariant: {name} exited: {exit_reason}")
        if name in self.disks:
            self.disks[name].owner += 1  # Block any further disk writes from the dead process.
        self.world.after(self.world.rng.uniform(0.05, 0.6), self.start, name)

    async def address_of(self, name: str) -> str:
        """Resolve an actor's address, as Ray's directory would."""
        await asyncio.sleep(0.002)
        if name not in self.processes or not self.processes[name].alive:
            raise Unavailable(f"{name} is restarting")
        return f"{name}:{PORT}"

    # ------------------------------------------------------------------ client programs

    async def _run_program(self, name: str) -> None:
        """Run one incarnation of a client program, which sends and reads until it is killed."""
        life, rng = self._lives[name], self.world.rng
        readable = {session: rng.choice((0, 0, None)) for session in rng.sample(SESSIONS, 2)}
        config = Config(
            name, life, str(self._root / "history"), SESSIONS, ["alice", "bob"], rng.getrandbits(32),
            str(self.directory(name) / "outbox.db"), f"{SUPERVISOR}:{PORT},{self.stores[0]}:{PORT}", TOKEN,
            gap_ms=GAP_MS, reads=readable,
        )  # fmt: skip
        async with Client(outbox=config.outbox, address=config.address, token=config.token, limits=self._limits) as client:
            program = self.programs[name] = Program(config, client)
            await program.obey("pour", None)
            await asyncio.gather(program.pour(), *(program.read(*one) for one in readable.items()))

    def _program_ended(self, name: str, program: asyncio.Task[None]) -> None:
        self.world.problems.append(f"error: {name} exited unexpectedly: {program.exception()!r}")

    def run_on_programs(self, ask: Callable[[Program], Coroutine[Any, Any, Any]], patience_s: float) -> dict[str, Any]:
        """Run `ask` on each program and return the results. Programs that do not finish within `patience_s` are omitted."""
        # Some programs may still be starting.
        self.world.run(patience_s, until=lambda: len(self.programs) == len(self.clients))
        tasks = {name: self.processes[name].create_task(ask(program)) for name, program in self.programs.items()}
        self.world.run(patience_s, until=lambda: all(task.done() for task in tasks.values()))
        return {name: task.result() for name, task in tasks.items() if task.done()}

    # ------------------------------------------------------------------ final state

    def contents(self) -> list[StoreContents]:
        """Read the contents of the disks."""
        found = []
        for name, disk in self.disks.items():
            if disk.identity is not None:
                identity = json.loads(disk.identity)
                contents = StoreContents(name, identity=(identity["store"], identity["incarnation"]))
                read_segments([(k, bytes(disk.segments[k])) for k in sorted(disk.segments)], identity["log_id"], contents)
                found.append(contents)
        return found

    def register(self) -> Register:
        """Read the contents of the register."""
        return read_register([self.directory(name) for name in self.stores])
