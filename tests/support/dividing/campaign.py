"""A bank, HTTP producers and readers run while partitions are added and processes are killed.

``python -m dividing.campaign DATA DIRECTORY SEED KILLS COUNT…`` runs on a machine of the system. It asks its parent to kill an
actor by printing "kill HOST PID", and waits for a line in return. It exits with 0 if all checks pass.
"""

import asyncio
import contextlib
import os
import sys
import threading
import time
from collections import Counter
from collections.abc import Iterator
from functools import partial
from itertools import cycle, islice
from pathlib import Path
from random import Random
from types import SimpleNamespace

from bank.workload import Bank
from campaigns.processes import RepeatedCommand
from campaigns.runner import Fault, Strike, run_campaign
from dividing.traffic import Traffic
from local_system.system import COMMAND_TIMEOUT_S
from local_system.waiting import eventually
from trilogue.client import Client, TrilogueError
from trilogue.cluster.gateway import owner_token
from trilogue.cluster.running.locate import locate
from trilogue.cluster.running.status import gather

ROLES = ("child", "command", "parent", "store", "worker", "supervisor", "gateway", "child", "caller", "parent")
ACTOR_ROLES = ("child", "parent", "store", "supervisor")
OLD_FRAMES = 4_000  # These make the copying last, so that kills hit it.


class DividingBank(Bank):
    """The methods block, so they run in a thread."""

    def __init__(self, data: Path, root: Path, seed: int) -> None:
        place = SimpleNamespace(root=root, data=data, environment=dict(os.environ), partitions=2)
        super().__init__(place, locate(None, data).addresses, seed, accounts=50, callers=2, gateways=1)
        self.has_started = threading.Event()
        self.kills_by_step: Counter[str] = Counter()

    def start(self) -> None:
        super().start()
        self.has_started.set()

    def url(self) -> str:
        return self.gateways[0].url

    def growth(self, counts: list[int], kills: int) -> Iterator[str]:
        """Divide into each of these numbers of partitions, and meanwhile yield the faults of the plan."""
        roles = cycle(ROLES)
        for partitions in counts:
            up = ["up", "--data", self._system.data, "--partitions", partitions]
            self._command = self.enter_context(RepeatedCommand(up, self._system.environment))
            eventually(self._has_begun, COMMAND_TIMEOUT_S, "the division begins")
            yield from islice(roles, kills // len(counts))
            eventually(self._command.has_succeeded, COMMAND_TIMEOUT_S, "the division ends")
            assert len(self._status()["partitions"]) == partitions

    def _has_begun(self) -> bool:
        return self._command.has_succeeded() or "division" in self._status()

    def faults(self) -> dict[str, Fault]:
        programs = {**super().faults(), "command": lambda _: Strike("trilogue up", self._command.kill)}
        return {
            **{role: partial(self._aim_at_program, aim) for role, aim in programs.items()},
            **{role: partial(self._aim_at_actor, role) for role in ACTOR_ROLES},
        }

    def _aim_at_program(self, aim: Fault, dice: Random) -> Strike:
        self._look()
        return aim(dice)

    def _look(self) -> dict:
        """Restart the command if a fault has ended it, note the division's step, and return the status."""
        self._command.has_succeeded()
        status = self._status()
        self._step = status.get("division", {}).get("step", "afterwards")
        return status

    @contextlib.contextmanager
    def exposed(self, fault: str) -> Iterator[None]:
        """Wait for no progress, because the division would end in the meantime."""
        self.kills_by_step[self._step] += 1
        yield
        time.sleep(self.dice.uniform(0, 0.5))

    def _status(self) -> dict:
        with contextlib.suppress(TrilogueError):
            return dict(asyncio.run(gather(locate(None, self._system.data))))
        return {"actors": {}, "stores": []}

    def _aim_at_actor(self, role: str, dice: Random) -> Strike:
        victims = eventually(lambda: self._actors(role), COMMAND_TIMEOUT_S, f"a {role} runs")
        victim = dice.choice(sorted(victims, key=lambda one: one["name"]))
        return Strike(victim["name"], partial(ask_parent_to_kill, victim))

    def _actors(self, role: str) -> list[dict]:
        """Return the actors of this role. Only one store may be down at a time."""
        actors = [*(status := self._look())["actors"].values()]
        writers = [one for one in actors if one["role"] == "session" and one["partition"] is not None]
        children = [one for one in writers if one["inheritance"]]
        has_all_stores = not any(name.startswith("store") for name in status.get("missing", ()))
        return {
            "child": children if "division" in status else writers,
            "parent": [one for one in writers if one not in children],
            "store": [one for one in actors if one["role"] == "store" and has_all_stores],
            "supervisor": [one for one in actors if one.get("leads")],
        }[role]


def ask_parent_to_kill(actor: dict) -> None:
    print("kill", actor["address"].rpartition(":")[0], actor["pid"], flush=True)
    sys.stdin.readline()


async def main(data: Path, root: Path, seed: int, kills: int, *counts: int) -> None:
    known = locate(None, data)
    async with Client("user", address=",".join(known.addresses), token=known.token) as client:
        for _ in range(OLD_FRAMES):
            await client.send("old", b"")
        with DividingBank(data, root, seed) as bank:
            growing = asyncio.ensure_future(asyncio.to_thread(run_campaign, bank, bank.growth([*counts], kills)))
            await asyncio.to_thread(
                eventually, lambda: bank.has_started.is_set() or growing.done(), COMMAND_TIMEOUT_S, "it starts"
            )
            traffic = Traffic(client, Random(seed), lambda: not growing.done(), pause_s=0.2)
            bearer = {"authorization": f"Bearer {owner_token(known.token, 'anonymous')}"}
            producers = (traffic.keep_producing(f"producer-{k}", bank.url, bearer) for k in range(2))
            await asyncio.gather(growing, traffic.keep_sending("ann"), *producers)
            assert (anomalies := await traffic.anomalies(COMMAND_TIMEOUT_S)) == [], anomalies[:10]
        assert (await client.heads(["old"])) == {"old": OLD_FRAMES}
    print(f"{len(traffic.acked):,} messages; kills by the division's step: {dict(bank.kills_by_step)}")
    assert bank.kills_by_step["afterwards"] < kills


if __name__ == "__main__":
    asyncio.run(main(Path(sys.argv[1]), Path(sys.argv[2]), *map(int, sys.argv[3:])))
