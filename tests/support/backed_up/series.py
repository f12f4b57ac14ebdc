"""Backs up a busy bank again and again, with or without a fault, and restores and audits the result each time."""

import asyncio
import contextlib
import json
import shutil
import signal
import subprocess
import sys
import time
from collections.abc import Iterator
from datetime import UTC, datetime
from itertools import count, pairwise
from pathlib import Path
from typing import Any

import psutil

from backed_up.checker import states_in, stray_files
from campaigns.runner import Fault, Strike, Workload
from local_system.system import COMMAND_TIMEOUT_S, LocalSystem
from local_system.waiting import eventually
from trilogue.cluster.running.locate import locate
from trilogue.cluster.running.status import gather

RETENTION = "filler-*=last:2"
TRILOGUE, PROGRAMS = "trilogue.cluster", "backed_up.programs"


def _has_connected(process: subprocess.Popen[bytes]) -> bool:
    return process.poll() is not None or bool(psutil.Process(process.pid).net_connections("tcp"))


class Series(Workload):
    """A bank's load and its two workers, in front of a running system, and the backups of that system in one place."""

    backup_options: tuple[str, ...] = ("--keep-for", "none")

    def __init__(self, system: LocalSystem, place: str, seed: int) -> None:
        super().__init__(seed)
        self._system, self._place = system, place
        self._progress = system.root / "relayed"
        self._relayed_before = 0  # The relay's value before the last complete backup.
        self._shortest_s = 3.0  # The shortest time for which a backup was connected.

    def start(self) -> None:
        """Start the bank, and wait until it is busy."""
        self._workers = [self._start_program("worker") for _ in range(2)]
        self._load = self._start_program("load", self._progress, self.seed)
        self.await_progress()

    def faults(self) -> dict[str, Fault]:
        return {
            "nothing": lambda _: Strike("no victim", lambda: None),
            "worker": lambda _: Strike("the older worker", self._replace_worker),
            "backup": lambda _: Strike("trilogue backup", self._interrupt_backup),
        }

    def _replace_worker(self) -> None:
        self._workers.pop(0).kill()
        self._workers.append(self._start_program("worker"))

    def _interrupt_backup(self) -> None:
        """Kill the backup, audit what it has left, and start it again."""
        self._backup.kill()
        self._backup.wait()
        self.await_progress()
        self._audit()
        self._backup = self._start_backup()

    @contextlib.contextmanager
    def exposed(self, fault: str) -> Iterator[None]:
        """Make a backup that the fault hits, and audit it."""
        relayed = self.await_progress()
        self._backup = self._start_backup()
        eventually(lambda: _has_connected(self._backup), COMMAND_TIMEOUT_S, "the backup has started")
        began = time.monotonic()
        time.sleep(self.dice.uniform(0, self._shortest_s / 2))
        print(f"The backup {'runs' if self._backup.poll() is None else 'has ended'}.")
        yield
        self._finish(self._backup, relayed)
        self._shortest_s = min(self._shortest_s, time.monotonic() - began)
        self._audit()

    def stop(self) -> None:
        self.close()

    def check(self) -> None:
        """Each backup was audited as soon as it was complete, so this only requires that there was one."""
        assert self._relayed_before > 0

    def back_up_while_dividing(self, partitions: int) -> None:
        """Begin a backup together with a division, and more backups until that has ended. Audit the first and the last two.

        A division yields to the load, so the load rests after the first two.
        """
        division = self._start(TRILOGUE, "up", "--partitions", partitions, "--data", self._system.data)
        eventually(
            lambda: "division" in self._status() or division.poll() is not None, COMMAND_TIMEOUT_S, "the division begins"
        )
        restored = []
        for number in count():
            relayed = self._relayed()
            self._finish(self._start_backup(), relayed)
            restored.append((self._restore(f"restored-{number}"), relayed))
            if number == 1:
                self._load.send_signal(signal.SIGSTOP)
            if len(restored) > 4:
                shutil.rmtree(restored.pop(2)[0])
            if division.poll() is not None:
                break
        assert division.returncode == 0
        assert len(self._status()["partitions"]) == partitions
        for data, relayed in restored:
            self._audit_restored(data, relayed)
        self._load.send_signal(signal.SIGCONT)

    def has_compacted(self) -> bool:
        """Return whether a store's journal is smaller than all that was written to it."""
        journals = (one.get("journal") for one in self._status()["actors"].values())
        return any(one["bytes"] < one["bytes_written"] for one in journals if one)

    def _start(self, module: str, *arguments: object, **options: Any) -> subprocess.Popen[bytes]:
        command = [sys.executable, "-m", module, *map(str, arguments)]
        process = self.enter_context(subprocess.Popen(command, **{"env": self._system.environment, **options}))
        self.callback(process.kill)
        return process

    def _start_program(self, *arguments: object) -> subprocess.Popen[bytes]:
        known = locate(None, self._system.data)
        location = {"TRILOGUE_ADDRESS": ",".join(known.addresses), "TRILOGUE_TOKEN_FILE": known.token_file}
        return self._start(PROGRAMS, *arguments, env={**self._system.environment, **location})

    def _status(self) -> dict[str, Any]:
        return dict(asyncio.run(gather(locate(None, self._system.data))))

    def _relayed(self) -> int:
        assert [one.args for one in (self._load, *self._workers) if one.poll() is not None] == []
        return int(self._progress.read_text()) if self._progress.exists() else 0

    def await_progress(self) -> int:
        before = self._relayed()
        eventually(lambda: self._relayed() > before + 1, COMMAND_TIMEOUT_S, "the bank works")
        return self._relayed()

    def _start_backup(self) -> subprocess.Popen[bytes]:
        options = "--to", self._place, "--data", self._system.data, "--json", *self.backup_options
        return self._start(TRILOGUE, "backup", *options, stdout=subprocess.PIPE)

    def _finish(self, backup: subprocess.Popen[bytes], relayed_before: int) -> None:
        report, _ = backup.communicate(timeout=COMMAND_TIMEOUT_S)
        found = json.loads(report)
        assert backup.returncode == bool(found["problems"]), report
        assert [one for one in (*found["warnings"], *found["problems"]) if "erased" not in one] == []  # Busy stores are slow.
        self._relayed_before = relayed_before

    def _restore(self, name: str, *options: str) -> Path:
        data = self._system.root / name
        assert self._start(TRILOGUE, "restore", self._place, "--data", data, *options).wait(COMMAND_TIMEOUT_S) == 0
        return data

    def _audit(self) -> None:
        self._load.send_signal(signal.SIGSTOP)  # This leaves the processors to the audit.
        self._audit_restored(self._restore("restored"), self._relayed_before)
        self._load.send_signal(signal.SIGCONT)

    def _audit_restored(self, data: Path, relayed_before: int) -> None:
        environment = {**self._system.environment, "XDG_STATE_HOME": str(self._system.root / "state-of-the-audit")}
        audit = self._start(PROGRAMS, "audit", data, relayed_before, env=environment, stderr=subprocess.PIPE)
        _, anomalies = audit.communicate(timeout=COMMAND_TIMEOUT_S)
        assert audit.returncode == 0, anomalies.decode()
        shutil.rmtree(data)


class KeptSeries(Series):
    """A series whose place keeps all states, which are audited at the end. Then the older half expires."""

    backup_options = ("--keep-for", "1d")

    def __init__(self, system: LocalSystem, place: str, seed: int) -> None:
        super().__init__(system, place, seed)
        self._relayed_by_state: dict[int, int] = {}

    def _audit(self) -> None:
        for made_ms in states_in(Path(self._place)):
            self._relayed_by_state.setdefault(made_ms, self._relayed_before)

    def check(self) -> None:
        place = Path(self._place)
        states = states_in(place)
        assert states == sorted(self._relayed_by_state)
        older, newer = states[: len(states) // 2], states[len(states) // 2 :]
        self._audit_states(older)
        keep_s = int(time.time() - newer[0] / 1000)
        self.backup_options = ("--keep-for", f"{keep_s}s")
        self._finish(self._start_backup(), self._relayed_before)
        self._audit()
        *kept, newest = states_in(place)
        assert kept == [made_ms for made_ms, next_ms in pairwise([*newer, newest]) if newest - next_ms < 1000 * keep_s] != []
        assert stray_files(place) == set()
        self._audit_states([*kept, newest])
        print(f"Of {len(states) + 1} states, {len(older)} were audited before they expired, and all {len(kept) + 1} kept ones.")

    def _audit_states(self, states: list[int]) -> None:
        for made_ms in states:
            at = datetime.fromtimestamp((made_ms + 0.5) / 1000, UTC).isoformat()
            data = self._restore("restored", "--at", at)
            assert json.loads((data / "cluster.json").read_text())["backed_up_ms"] == made_ms
            self._audit_restored(data, self._relayed_by_state[made_ms])
