"""List sessions and read from times while sessions are written, trimmed and deleted, under the simulated faults."""

from datetime import UTC, datetime, timedelta

from planting import first_detection

from real_shells.recent import RecentReadsRun, _answer
from real_shells.seeded_run import play
from trilogue.actors.index.partition import PartitionIndex
from trilogue.actors.index.recent import Recent


class FindingRun(RecentReadsRun):
    """Each prefix has an owner, which compares its listing and its searches with a model, and a second reader."""

    async def _disturb(self, client, prefix):
        while await self._should_continue():
            await _answer(client.sessions, f"*{prefix}", limit=self.world.rng.randint(1, 9))

    async def _own(self, client, prefix):
        rng, heads, times = self.world.rng, {}, {}  # times: session -> {seq: storage time} of its available messages
        while await self._should_continue():
            what, session = rng.choice("sssssstd"), f"{prefix}{rng.randrange(8)}"
            if what == "s" or not times.get(session):
                heads[session] = seq = (await client.send(session, b"")).seq
                times.setdefault(session, {})[seq] = None
            elif what == "t":
                await _answer(client.trim, session, before=(before := rng.choice([*times[session]]) + 1))
                times[session] = {seq: at for seq, at in times[session].items() if seq >= before}
            else:
                await _answer(client.forget, session)
                del times[session]
            listed, size = [], rng.randint(2, 6)
            while page := await _answer(client.sessions, f"{prefix}*", after=listed[-1][0] if listed else "", limit=size):
                listed += page
            if own := times.get(session):
                own[heads[session]] = (await _answer(client.history, session, last=1))[0].stored_at_us
                time_us = rng.choice([*own.values()]) + rng.randint(-1, 1)
                since = datetime(1970, 1, 1, tzinfo=UTC) + timedelta(microseconds=time_us)
                after = min(own) - 1  # An earlier message with that time would be a gap.
                found = [one.seq for one in await _answer(client.history, session, after=after, since=since)]
                self._compare(f"{session} since {time_us}", found, [seq for seq, at in own.items() if at >= time_us])
            wanted = [
                (name, min(own, default=heads[name] + 1), heads[name], own.get(heads[name])) for name, own in times.items()
            ]
            self._compare(f"{prefix}*", listed, sorted(wanted))

    def _compare(self, what, found, wanted):
        self.world.covered["searches"] += 1
        if found != wanted:
            self._found.append(f"{what}: {found} instead of {wanted}")


FINDING_BUGS = {
    "a listing misses the sessions that are not on disk yet": (Recent, "names_between", lambda *_: iter(())),
    "a listing shows deleted sessions": (PartitionIndex, "exists", lambda *_: True),
}


def first_anomaly_with_finding_bug(bug):
    """Plant the bug and try seeded runs. Return the first anomaly, or an empty string if there is none."""
    outcomes = (play(seed, patches=[FINDING_BUGS[bug]], kind=FindingRun) for seed in range(10))
    return first_detection(anomaly for outcome in outcomes for anomaly in outcome.anomalies)
