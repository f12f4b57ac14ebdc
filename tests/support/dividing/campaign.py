"""A bank, HTTP producers and readers run while partitions are added and processes are killed.

``python -m dividing.campaign DATA DIRECTORY KILLS COUNT…`` runs on a machine of the system. It asks its parent to kill an actor
by printing "kill HOST PID", and waits for a line in return. It exits with 0 if all checks pass.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import subprocess
import sys
import time
from collections import Counter
from itertools import cycle
from pathlib import Path
from random import Random
from types import SimpleNamespace

from bank.campaign import Bank
from bank.programs import STOP
from dividing.traffic import Traffic
from local_system.system import COMMAND_TIMEOUT_S
from local_system.waiting import eventually
from trilogue.client import Client, TrilogueError
from trilogue.cluster.locate import locate
from trilogue.cluster.status import gather

ROLES = ("child", "command", "parent", "store", "worker", "supervisor", "gateway", "child", "caller", "parent")
OLD_FRAMES = 4_000  # These make the copying last, so that kills hit it.


class DividingBank(Bank):
    """The methods block, so they run in a thread."""

    def __init__(self, data: Path, root: Path) -> None:
        place = SimpleNamespace(root=root, data=data, environment=dict(os.environ), partitions=2)
        super().__init__(place, locate(None, data).addresses, accounts=50, callers=2, gateways=1)
        self._data, self._dice = data, Random(self._config.seed)
        self._command: subprocess.Popen[bytes] | None = None
        self.kills_by_step: Counter[str] = Counter()

    def start(self) -> None:
        self._start(*self._counts)

    def url(self) -> str:
        return self._gateways[0].url

    def grow(self, counts: list[int], kills: int) -> None:
        roles, killed = cycle(ROLES), Counter()
        for partitions in counts:
            eventually(lambda count=partitions: self._has_begun(count), COMMAND_TIMEOUT_S, "the division begins")
            for role in (next(roles) for _ in range(kills // len(counts))):
                killed[role] += 1
                self._kill(role, partitions)
            eventually(lambda count=partitions: self._has_ended(count), COMMAND_TIMEOUT_S, "the division ends")
            assert len(self._status()["partitions"]) == partitions
            self._command = None
        with self._at_full_speed():
            (self._system.root / STOP).touch()
        assert [one.process.wait(COMMAND_TIMEOUT_S) for one in self._callers] == [0] * len(self._callers)
        self._check(killed)

    def _has_begun(self, partitions: int) -> bool:
        return self._has_ended(partitions) or "division" in self._status()

    def _has_ended(self, partitions: int) -> bool:
        """Start the command if it is not running. It is refused while a killed actor is restarting."""
        if self._command is None or self._command.poll():
            up = ["up", "--data", str(self._data), "--partitions", str(partitions)]
            self._command = subprocess.Popen([sys.executable, "-m", "trilogue.cluster", *up], stdout=subprocess.DEVNULL)
        return self._command.poll() == 0

    def _status(self) -> dict:
        with contextlib.suppress(TrilogueError):
            return dict(asyncio.run(gather(locate(None, self._data))))
        return {"actors": {}, "stores": []}

    def _kill(self, role: str, partitions: int) -> None:
        status, victims = eventually(lambda: self._victims(role, partitions), COMMAND_TIMEOUT_S, f"a {role} runs")
        self.kills_by_step[status.get("division", {}).get("step", "afterwards")] += 1
        victim = self._dice.choice(victims)
        if isinstance(victim, dict):
            print("kill", victim["address"].rpartition(":")[0], victim["pid"], flush=True)
            sys.stdin.readline()
        else:
            victim.kill()
        if role == "gateway":
            victim.start()
        time.sleep(self._dice.uniform(0, 0.5))

    def _victims(self, role: str, partitions: int) -> tuple[dict, list] | None:
        """Return the status and the processes of this role. Only one store may be down at a time."""
        self._has_ended(partitions)
        actors = [*(status := self._status())["actors"].values()]
        writers = [one for one in actors if one["role"] == "session" and one["partition"] is not None]
        children = [one for one in writers if one["inheritance"]]
        has_all_stores = not any(name.startswith("store") for name in status.get("missing", ()))
        victims = {
            "child": children if "division" in status else writers,
            "parent": [one for one in writers if one not in children],
            "store": [one for one in actors if one["role"] == "store" and has_all_stores],
            "supervisor": [one for one in actors if one.get("leads")],
            "command": [self._command], "worker": self._workers, "caller": self._callers, "gateway": self._gateways,
        }[role]  # fmt: skip
        return (status, victims) if victims else None


async def main(data: Path, root: Path, kills: int, counts: list[int]) -> None:
    known = locate(None, data)
    async with Client("user", address=",".join(known.addresses), token=known.token) as client:
        for _ in range(OLD_FRAMES):
            await client.send("old", b"")
        with DividingBank(data, root) as bank:
            await asyncio.to_thread(bank.start)
            growing = asyncio.ensure_future(asyncio.to_thread(bank.grow, counts, kills))
            traffic = Traffic(client, Random(0), lambda: not growing.done(), pause_s=0.2)
            producers = (traffic.keep_producing(f"producer-{k}", bank.url) for k in range(2))
            await asyncio.gather(growing, traffic.keep_sending("ann"), *producers)
            assert (anomalies := await traffic.anomalies(COMMAND_TIMEOUT_S)) == [], anomalies[:10]
        assert (await client.heads(["old"])) == {"old": OLD_FRAMES}
    print(f"{len(traffic.acked):,} messages; kills by the division's step: {dict(bank.kills_by_step)}")
    assert bank.kills_by_step["afterwards"] < kills


if __name__ == "__main__":
    asyncio.run(main(Path(sys.argv[1]), Path(sys.argv[2]), int(sys.argv[3]), [*map(int, sys.argv[4:])]))
