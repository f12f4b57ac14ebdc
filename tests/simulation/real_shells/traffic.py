"""Post real traffic under the simulated faults: many short sessions, several senders, headers and idempotency keys."""

import asyncio
import itertools
from collections import defaultdict
from pathlib import Path

from msgspec import structs
from planting import first_detection

from real_shells.gateways import WithoutPrograms
from real_shells.recent import _answer
from real_shells.seeded_run import FAULTS_END_S, PATIENCE_S, Plan, SystemRun, play
from real_shells.system import PORT, TOKEN
from real_shells.world import BEGIN_S, Process
from trilogue.actors.protocol.limits import tuned
from trilogue.actors.protocol.sequencing.sequencer import Sequencer
from trilogue.actors.protocol.sequencing.session_cache import SessionStates
from trilogue.actors.protocol.sequencing.uncached_filters import EvictedKeys
from trilogue.client import Client, ConflictingKey
from trilogue.cluster.files import SUPERVISOR

SENDERS = ("ann", "bob", "cy", "dee", "eve")


class TrafficRun(SystemRun):
    """One client posts without awaiting its acks. Each session must then have exactly the new messages, in the posted order."""

    SYSTEM = WithoutPrograms

    def __init__(self, seed: int, plan: Plan, root: Path) -> None:
        sessions_max = 8 if plan.limits.sessions_hot_max == 1 else plan.limits.sessions_hot_max
        limits = tuned(plan.limits, session_keys_hot_max=256, keys_hot_max=256, sessions_hot_max=sessions_max)
        super().__init__(seed, plan._replace(limits=limits), root)

    def play(self) -> list[str]:
        world, network = self.world, self.system.network
        user = Process(world, "user", lambda _: None, network).create_task(self._use())
        for _ in range(10):
            world.after(world.rng.uniform(0.5, FAULTS_END_S), network.reset, "user", world.rng.choice([*self.system.sessions]))
        self.inject_faults()
        world.run(4 * PATIENCE_S, until=user.done)
        return [*world.problems, *(user.result() if user.done() else ["stuck: no answer"])]

    async def _use(self) -> list[str]:
        async with Client("user", address=f"{SUPERVISOR}:{PORT}", token=TOKEN, connect_timeout_s=100) as client:
            expected, outcomes = await self._post(client)
            found = []
            for session, seq, future in outcomes:
                [got] = await asyncio.gather(future, return_exceptions=True)
                if not (isinstance(got, ConflictingKey) if seq is None else getattr(got, "seq", 0) == seq):
                    found.append(f"outcome: {got!r} in {session}, instead of {seq or 'a conflict'}")
            for session, messages in expected.items():
                stored = [(one.sender, one.body, dict(one.headers)) for one in await _answer(client.history, session)]
                if stored != messages:
                    found.append(f"order: {session} has {stored} instead of {messages}"[:1000])
            return found

    async def _post(self, client):
        """Return each session's messages, and for each post its session, its seq or None for a conflict, and its future."""
        rng, covered, numbers = self.world.rng, self.world.covered, itertools.count()
        expected, keyed, outcomes = defaultdict(list), [], []
        open_sessions = ["room", *(f"order-{next(numbers)}" for _ in range(8))]
        while self.world.now < BEGIN_S + FAULTS_END_S + 1:
            keyed_share = rng.choice((0, 0.75, 1))
            for _ in range(rng.choice((1, 3, 30))):
                sender, body = rng.choice(SENDERS), b"%d" % next(numbers)
                if keyed_share and keyed and rng.random() < 0.1:
                    session, key, seq = rng.choice(keyed)
                    _, original, headers = expected[session][seq - 1]
                    body, seq = rng.choice(((original, seq), (body, None)))
                    covered["repeated keys" if seq else "conflicting keys"] += 1
                else:
                    session = open_sessions[slot := rng.randrange(len(open_sessions))]
                    key = f"key {body}" if rng.random() < keyed_share else None
                    headers = rng.choice(({}, {"type": rng.choice("abc")}))
                    expected[session].append((sender, body, headers))
                    seq = len(expected[session])
                    keyed += [(session, key, seq)] if key else []
                    if slot and rng.random() < 0.2:
                        open_sessions[slot] = f"order-{next(numbers)}"
                        covered["short sessions"] += 1
                outcomes.append((session, seq, client.post(session, body, sender=sender, key=key, headers=headers)))
            await asyncio.sleep(rng.uniform(0, 0.25))
        return expected, outcomes


def _after_nothing(self, source, message, *more, submit=Sequencer.submit):
    return submit(self, source, structs.replace(message, after=0), *more)


TRAFFIC_BUGS = {
    "evicted keys are forgotten": (EvictedKeys, "may_have", lambda *_: False),
    "a lookup misses uncommitted keys": (SessionStates, "_cache_bypassed", lambda _: None),
    "a batch may overtake its predecessor": (Sequencer, "submit", _after_nothing),
}


def first_anomaly_with_traffic_bug(bug: str) -> str:
    """Plant the bug and try seeded runs. Return the first anomaly, or an empty string if there is none."""
    outcomes = (play(seed, patches=[TRAFFIC_BUGS[bug]], kind=TrafficRun) for seed in range(60))
    return first_detection(anomaly for outcome in outcomes for anomaly in outcome.anomalies)
