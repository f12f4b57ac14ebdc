"""Run ``features.load`` under the simulated faults, while an operator changes the retention rules through the Supervisor."""

import asyncio
import contextlib
from dataclasses import replace
from functools import partial
from typing import Any

import pandas  # noqa: F401  # Arrow would otherwise import it again in each run's process.
from planting import plant

from features.checker import Policy, Record
from features.load import FeatureLoad, now
from real_shells import system as system_module
from real_shells.gateways import WithoutPrograms
from real_shells.seeded_run import FAULTS_END_S, PATIENCE_S, SystemRun
from real_shells.system import PORT, TOKEN, Deployment
from real_shells.world import BEGIN_S, Process, World
from trilogue import wire
from trilogue.actors.config import SessionConfig
from trilogue.actors.net.connection import Refused
from trilogue.actors.net.dialling import connect
from trilogue.actors.protocol.limits import KIB, Limits, tuned
from trilogue.actors.session import followers
from trilogue.client import Client, RetentionRule, Unavailable
from trilogue.cluster.files import SUPERVISOR, ClusterRecord, Desired

ADDRESS = f"{SUPERVISOR}:{PORT}"
IMPATIENT = Limits(request_timeout_ms=1_000, credit_bytes_max=64 * KIB, subscribe_sessions_max=1)
FIRST_RULES = (("order-*", 0, 0), ("log-*", 0, 5), ("token-*", 1, 0))
LIMITS_OF_RULES = ((0, 0), (3_600, 0), (1, 0), (3, 0), (0, 3), (0, 12), (1, 4))


class ChangingDeployment(Deployment):
    """Saves the newest cluster record for a restarted Supervisor, as real machines do."""

    def change(self, record: ClusterRecord, token: str = "") -> Desired:
        self._system.newest_record = record._replace(changes=record.changes + 1)
        return self.newest()

    def newest(self) -> Desired:
        return replace(self._desired, record=self._system.newest_record)


class SystemWithRules(WithoutPrograms):
    """As under Ray, a restarted SessionActor or Supervisor has the rules with which it was first created."""

    DEPLOYMENT = ChangingDeployment

    def __init__(self, world: World, record: ClusterRecord, limits: Limits, *more: Any) -> None:
        plant([
            (system_module, "SessionConfig", partial(SessionConfig, keep_rules=FIRST_RULES)),
            (followers, "thread_time", world.clock),
        ])  # fmt: skip
        self.newest_record = record._replace(keep_rules=tuple(map(RetentionRule._make, FIRST_RULES)))
        limits = tuned(limits, retention_look_ms=world.rng.choice((300, 1_000)), erase_every_ms=2_000)
        super().__init__(world, self.newest_record, limits, *more)


class FeaturesRun(SystemRun):
    """The load's clients are in one process. Its connections are reset often, in addition to the planned faults."""

    SYSTEM = SystemWithRules

    def play(self) -> list[str]:
        world, system = self.world, self.system
        user = Process(world, "user", lambda _: None, system.network).create_task(self._use())
        for _ in range(10):
            peer = world.rng.choice([*system.sessions, *system.stores])
            world.after(world.rng.uniform(0.5, FAULTS_END_S), system.network.reset, "user", peer)
        self.inject_faults()
        world.run(4 * PATIENCE_S, until=user.done)
        world.covered["simulated ms in all"] = round((world.now - BEGIN_S) * 1000)
        return [*world.problems, *(user.result() if user.done() else ["stuck: no answer"])]

    def _is_over(self) -> bool:
        return self.world.now > BEGIN_S + FAULTS_END_S + 1

    async def _use(self) -> list[str]:
        clock_jumps = sum(step.what == "jump_clock" for step in self.plan.steps)
        record = Record([Policy(FIRST_RULES, 0, now())], clock_error_s=0.01 + 0.5 * clock_jumps)
        load = FeatureLoad(self.world.rng, record, self._is_over, 0.45)
        options = {"address": ADDRESS, "token": TOKEN, "limits": IMPATIENT, "connect_timeout_s": 100}
        writer, reader = [await Client("ann", **options).open() for _ in range(2)]
        anomalies, _ = await asyncio.gather(load.run(writer, reader, ADDRESS, TOKEN, PATIENCE_S), self._change_rules(record))
        self.world.covered.update(load.counts)
        return anomalies

    async def _change_rules(self, record: Record) -> None:
        """Change the rules repeatedly. Only `order-*` is always kept forever. `log-*` and `token-*` overlap with `*-1`."""
        rng = self.world.rng
        while await asyncio.sleep(rng.uniform(0.5, 4)) or not self._is_over():
            rules = [
                ["order-*", 0, 0],
                *([one, *rng.choice(LIMITS_OF_RULES)] for one in rng.sample(["log-*", "token-*", "*-1"], 3)),
            ]
            record.policies.append(Policy(rules, keep_s := rng.choice((0, 2, 3_600)), now()))
            change = {"keep_rules": rules, "keep_s": keep_s}
            while await _ask(SUPERVISOR, wire.Change(change)) is None:  # noqa: ASYNC110
                await asyncio.sleep(0.1)
            for name in self.system.sessions:
                while (await _ask(name, wire.Status()) or {}).get("keep_rules") != rules:  # noqa: ASYNC110
                    await asyncio.sleep(0.1)
            record.policies[-2].ended = now()
            self.world.covered["changes of the rules"] += 1


async def _ask(name: str, *request: Any) -> Any:
    """Return an actor's response, or None if it is unavailable."""
    with contextlib.suppress(Unavailable, Refused):
        connection = await connect(f"{name}:{PORT}", TOKEN, on_message=lambda *_: None, on_closed=lambda *_: None)
        with contextlib.closing(connection):
            return await connection.request(*request)
    return None
