"""The reports of signals that no wait has got. Rules:

1. A signal is *unreceived* if its call has ended without it, or if its value has not fitted a wait (``signals``).
2. The commit that drops such signals sends them to the actor's session of reports, and then the actor's name to the group's
   list. So each is reported exactly once. The list only points to actors, and forgetting an actor erases its reports.
3. A review trims the reports after `KEPT_FOR`, and the oldest beyond `LISTED_MAX` entries of the list.
4. A later report *settles* a signal that a continuation has inherited, or a refused one whose question has got another answer.
   An operator who acted on such a signal would repeat the call's work.
"""

from collections import Counter
from datetime import timedelta
from itertools import chain
from typing import Final

from trilogue.actors.runtime.clocks import EPOCH, MICROSECOND
from trilogue.client.commit_io.partition_io import PartitionAccess
from trilogue.client.reading.bulk import SeqRange
from trilogue.commits.commit import GroupSessionNames, unpack
from trilogue.commits.long_calls import Unreceived

KEPT_FOR: Final = timedelta(days=7)
LISTED_MAX: Final = 10_000  # For each partition.


async def read_reports(
    access: PartitionAccess, names: GroupSessionNames, entries_max: int | None
) -> list[tuple[str, int, Unreceived]]:
    """Return (actor, time of the report, signal) for the newest entries of the list."""
    listed = (await access.history.seek([names.unreceived_list], KEPT_FOR))[names.unreceived_list]
    after = max(listed.seq - 1, listed.last_seq - (entries_max or LISTED_MAX))
    if not (counts := await _actors_in(access, names, after, listed.last_seq)):
        return []
    actors = {names.unreceived_signals(actor): actor for actor in counts}
    heads = await access.heads(actors)
    spans = (SeqRange(name, max(0, head - counts[actors[name]]), head) for name, head in heads.items())
    found: dict[tuple[str, int, str, bool], list[tuple[str, int, Unreceived]]] = {}
    async for run in access.runs(*spans):
        for fields in chain.from_iterable(map(unpack, filter(None, run.bodies))):
            one = Unreceived(*fields[: len(Unreceived._fields)])
            key = run.session, one.seq, one.name, bool(one.refusal)
            if one.is_settled:
                found.pop(key, None)
            else:
                found.setdefault(key, []).append((actors[run.session], run.stored_at_us, one))
    return [*chain.from_iterable(found.values())]


async def trim_reports(access: PartitionAccess, names: GroupSessionNames, entries_max: int = LISTED_MAX) -> None:
    """Trim the reports that are older than `KEPT_FOR`, and the oldest beyond `entries_max`."""
    history, name = access.history, names.unreceived_list
    listed = (await history.seek([name], KEPT_FOR))[name]
    if (before := max(listed.seq, listed.last_seq + 1 - entries_max)) <= listed.first_available:
        return
    last = [run.stored_at_us async for run in access.runs(SeqRange(name, before - 2, before - 1))]
    reports = map(names.unreceived_signals, await _actors_in(access, names, listed.first_available - 1, before - 1))
    for session, position in (await history.seek(reports, EPOCH + (max(last, default=0) + 1) * MICROSECOND)).items():
        if position.seq > position.first_available:
            await history.trim(session, position.seq)
    await history.trim(name, before)


async def _actors_in(access: PartitionAccess, names: GroupSessionNames, after: int, upto: int) -> Counter[str]:
    runs = access.runs(SeqRange(names.unreceived_list, after, upto))
    return Counter(filter(names.has, [body.decode() async for run in runs for body in run.bodies]))
