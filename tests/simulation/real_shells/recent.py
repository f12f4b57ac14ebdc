"""Read recent messages from the SessionActor's cache across edits and trims, under the simulated faults."""

import asyncio
import contextlib
import itertools

from planting import first_detection

from real_shells.gateways import WithoutPrograms
from real_shells.seeded_run import FAULTS_END_S, PATIENCE_S, SystemRun, play
from real_shells.system import PORT, TOKEN
from real_shells.world import BEGIN_S, Process
from trilogue.actors.protocol.errors import Unavailable
from trilogue.actors.protocol.sequencing.message_cache import Tails
from trilogue.actors.protocol.sequencing.sequencer import Sequencer
from trilogue.client import Client
from trilogue.cluster.files import SUPERVISOR


class RecentReadsRun(SystemRun):
    """Each session has an owner, which modifies it and compares its newest messages with a model, and a second reader."""

    SYSTEM = WithoutPrograms

    def play(self):
        self._found = []
        user = Process(self.world, "user", lambda _: None, self.system.network).create_task(self._use())
        self.inject_faults()
        self.world.run(4 * PATIENCE_S, until=lambda: user.done() or bool(self._found))
        return [*self.world.problems, *(self._found[:1] or (user.result() if user.done() else ["stuck: no answer"]))]

    async def _use(self):
        async with Client("user", address=f"{SUPERVISOR}:{PORT}", token=TOKEN, connect_timeout_s=100) as client:
            await asyncio.gather(*(work(client, session) for session in "ab" for work in (self._own, self._disturb)))
        return []

    async def _should_continue(self):
        await asyncio.sleep(self.world.rng.uniform(0, 0.25))
        return self.world.now < BEGIN_S + FAULTS_END_S + 1 and not self._found

    async def _disturb(self, client, session):
        """Keep pages in flight while the owner's changes are committed."""
        while await self._should_continue():
            await _answer(client.history, session, last=self.world.rng.randint(1, 40))

    async def _own(self, client, session):
        rng, texts, model, head = self.world.rng, (b"%d" % k for k in itertools.count()), {}, 0
        while await self._should_continue():
            what, seq = rng.choice("ssssssret"), rng.choice([*model][-8:] or [0])
            if what == "s" or not seq:
                bodies = [*itertools.islice(texts, rng.choice((1, 1, 5)))]
                await asyncio.gather(*(client.post(session, body) for body in bodies))
                model.update((head + k, (body, "")) for k, body in enumerate(bodies, 1))
                head += len(bodies)
            elif what == "t":
                await _answer(client.trim, session, before=seq)
                model = {kept: one for kept, one in model.items() if kept >= seq}
            elif what == "e":
                await _answer(client.erase, session, seq)
                model[seq] = b"", "erased"
            elif model[seq][1] != "erased":
                await _answer(client.replace, session, seq, body := next(texts))
                model[seq] = body, "replaced"
            last = rng.randint(1, 12)
            wanted = [(seq, *one) for seq, one in model.items()][-last:]
            for how in ({"last": last}, {"after": wanted[0][0] - 1}):
                found = [(one.seq, one.body, one.edit) for one in await _answer(client.history, session, **how)]
                self.world.covered["recent reads"] += 1
                if found != wanted:
                    self._found.append(f"{session} with {how}: {found} instead of {wanted}")


async def _answer(call, *arguments, **named):
    while True:
        with contextlib.suppress(Unavailable):
            return await call(*arguments, **named)
        await asyncio.sleep(0.1)


CACHE_BUGS = {
    "a trim leaves the cache as it is": (Sequencer, "_noted", lambda *_: None),
    "nothing leaves the cache": (Tails, "drop", lambda *_: None),
}


def first_anomaly_with_cache_bug(bug):
    """Plant the bug and try seeded runs. Return the first anomaly, or an empty string if there is none."""
    outcomes = (play(seed, patches=[CACHE_BUGS[bug]], kind=RecentReadsRun) for seed in range(10))
    return first_detection(anomaly for outcome in outcomes for anomaly in outcome.anomalies)
