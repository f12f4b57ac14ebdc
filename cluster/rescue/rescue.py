"""`trilogue rescue`: form a new register from the surviving stores of a running system, after the old one has lost its
majority.

Only the operator can know that stores are permanently lost, and must name them. Nothing is changed while a majority of the
voters responds, if any other store is silent, or if a named one still has its data. The operator is shown what may be lost, and
data is discarded only with `--accept-loss`. The steps:

1. **Fence** every surviving store in every partition, with an epoch far above all known ones. No earlier writer gets another
   ack.
2. **Plan** each partition from the stores' logs alone, because the remaining voters may have stale records.
3. **Found** the new voter set. A store that knows it never votes in an earlier one again.
4. **Write** the partition records, which open the partitions. If a rescue is interrupted before that, a second run completes
   it.

A message was acked only when *all* its replicas had it. With three copies and two lost stores, each acked message is therefore
on a surviving one. A store that has cut off the damaged end of its log counts as lost.

A partition resumes from one *source*: among the stores that have the last frame known to be committed, the one whose log ends
with the highest (epoch, index). A later frame that only another store has is *in doubt*, because it may have been acked. Frames
before the source's first come from stores whose CRC chain leads to it. If none has them, their `Range` lists only a vacancy (a
placeholder replica). A last `Range` with fewer than `min_copies` stores lists one too, so nothing is acked until a store fills
it.
"""

import asyncio
import uuid
from collections.abc import Awaitable, Callable, Iterable, Sequence
from contextlib import AsyncExitStack
from typing import Any, Final, NamedTuple

from trilogue import wire
from trilogue.actors.net.connection import Connection, Refused
from trilogue.actors.protocol.errors import Unavailable, UsageError
from trilogue.actors.protocol.format.compacted_frame import header_of
from trilogue.actors.protocol.format.frames import Header
from trilogue.actors.protocol.format.marks import EPOCH_STEP, SET_BACK_EPOCH
from trilogue.actors.protocol.format.refusals import Code
from trilogue.actors.protocol.layout import Layouts, partition_number
from trilogue.actors.protocol.limits import DEFAULT_LIMITS
from trilogue.actors.protocol.register.proposal import VersionConflict
from trilogue.actors.protocol.register.votes import (
    ERA,
    FOUNDERS,
    NO_BALLOT,
    VoterSet,
    founders_of,
    is_first,
    rescued,
    vote_from_prepare,
)
from trilogue.actors.protocol.replication import partition_record
from trilogue.actors.protocol.replication.partition_record import VACANT, encode_record, record_key
from trilogue.actors.replication.register_client import RegisterClient
from trilogue.actors.status import StoreStatus
from trilogue.cluster.running.locate import LocatedSystem, connection_to
from trilogue.cluster.running.setbacks import note_setback
from trilogue.cluster.running.status import gather, leading
from trilogue.cluster.status_types import SystemStatus
from trilogue.cluster.terminal import Progress
from trilogue.wire import FenceResponse, TailEntry


class SurvivingLog(NamedTuple):
    """What one fenced store has of the partition's log.

    Two fields show whether one store's log continues another's. `base_prev` is the CRC of the frame before this store's first
    frame. `links` maps frame index to CRC, for each frame in this store that directly precedes another store's first frame.
    """

    member: partition_record.Replica
    answer: FenceResponse
    base_prev: int
    links: dict[int, int]

    @property
    def end(self) -> tuple[int, int]:
        last = self.answer.tail[-1] if self.answer.tail else TailEntry(0, 0, 0)
        return last.epoch, last.frame_index

    @property
    def last_index(self) -> int:
        _, index = self.end
        return index

    @property
    def committed(self) -> int:
        """The index of the last frame that the store knows is committed, which includes all before its first frame."""
        return max(self.answer.committed_upto, self.answer.base - 1)

    @property
    def crcs(self) -> dict[int, int]:
        return {entry.frame_index: entry.crc for entry in self.answer.tail}


class Recovery(NamedTuple):
    """The plan for one partition: keep the log of the store `source` up to frame `last`, with the replicas in `ranges`.

    `holes` are the intervals of lost frames. `doubts` describe frames that may have been acked but are discarded. `conflict` is
    not empty if the stores disagree about a committed frame; there is no plan then.
    """

    source: str
    last: int
    ranges: tuple[partition_record.Range, ...]
    holes: tuple[tuple[int, int], ...]
    doubts: tuple[str, ...]
    conflict: str


def is_vacant(member: partition_record.Replica) -> bool:
    return member.store.startswith(VACANT)


def least_ensemble(min_copies: int, ranges: Sequence[partition_record.Range]) -> int:
    """Return the fewest copies that any acked message had. Frame ranges that list only placeholder replicas are ignored."""
    sizes = [sum(not is_vacant(member) for member in one.members) for one in ranges]
    return min([min_copies, *filter(None, sizes)])


def recover(logs: Sequence[SurvivingLog], copies: int, min_copies: int, vacant: partition_record.Replica) -> Recovery:
    """Plan the recovery from the logs of all surviving stores. `vacant` stands in wherever a store is missing."""
    committed = max(log.committed for log in logs)
    witnesses = [log for log in logs if log.committed == committed]
    crcs = {crc for log in witnesses if (crc := log.crcs.get(committed)) is not None}
    if committed and len(crcs) != 1:
        names = ", ".join(log.member.name for log in witnesses)
        what = "no surviving store has it" if not crcs else f"{names} have different versions of it"
        return Recovery("", 0, (), (), (), f"frame {committed} is known to be committed, and {what}")
    candidates = [log for log in logs if committed == 0 or log.crcs.get(committed) in crcs]
    certain = [log for log in candidates if log.answer.certain] or candidates
    best = max(certain, key=lambda log: (log.end, -log.answer.base))
    doubts = [doubt for log in logs if log is not best and (doubt := _doubt(best, log, committed))]
    equal = [log for log in certain if _same_end(log, best)]
    equal.sort(key=lambda log: (log.answer.base, log is not best))
    ranges, holes = _ranges(equal[:copies], best, logs, vacant)
    members = ranges[-1].members
    if len(members) < min_copies:
        ranges = (*ranges[:-1], partition_record.Range(ranges[-1].first, (*members, vacant)))
    return Recovery(best.member.name, best.last_index, ranges, holes, tuple(doubts), "")


def _same_end(one: SurvivingLog, other: SurvivingLog) -> bool:
    return one.end == other.end and (one.last_index == 0 or one.crcs[one.last_index] == other.crcs[other.last_index])


def _doubt(best: SurvivingLog, other: SurvivingLog, committed: int) -> str:
    """Describe the frames in doubt, which `other` has and `best` lacks. Return "" if there are none."""
    kept = best.crcs
    differing = [index for index, crc in other.crcs.items() if index > committed and kept.get(index) != crc]
    if not differing:
        return ""
    first, last = min(differing), max(differing)
    frames = f"frame {first}" if first == last else f"frames {first}-{last}"
    return f"{other.member.name} has {frames}, missing or different on {best.member.name}: those messages may have been acked"


def _ranges(
    members: Sequence[SurvivingLog], best: SurvivingLog, logs: Sequence[SurvivingLog], vacant: partition_record.Replica
) -> tuple[tuple[partition_record.Range, ...], tuple[tuple[int, int], ...]]:
    """Return which stores hold which frames, from frame 1 onward, and the intervals of lost frames."""
    first = max(log.answer.base for log in members)
    ranges = [partition_record.Range(first, tuple(log.member for log in members))]
    # Work backward from frame `first`. At each step, find the stores whose CRC chain leads to that frame, and take the one
    # whose log starts earliest.
    at = next((log for log in members if log.answer.base == first), best)
    while first > 1:
        before = [log for log in logs if log.answer.base < first and log.links.get(first - 1) == at.base_prev]
        before += [log for log in members if log.answer.base < first]
        if not before:
            return (partition_record.Range(1, (vacant,)), *ranges), ((1, first - 1),)
        at = min(before, key=lambda log: log.answer.base)
        first = at.answer.base
        ranges.insert(0, partition_record.Range(first, (at.member,)))
    return tuple(ranges), ()


VERSION_STEP: Final = 1 << 40
FENCE_ATTEMPTS: Final = 5
VOTER_SETS_BACK: Final = 64
UNFINISHED_MS: Final = 2_500


class RescueFacts(NamedTuple):
    voter_set: VoterSet
    votes: tuple[str, ...]  # the voters that still have their metadata quorum state
    lost: tuple[str, ...]
    left: tuple[str, ...]
    fresh: tuple[str, ...]  # lost stores that were replaced by an empty store with the same name
    partitions: int
    least: int
    uncertain: tuple[str, ...]
    resumed: bool

    @property
    def whole(self) -> bool:
        """True if no acked message can have been lost."""
        return len({*self.lost, *self.uncertain}) < self.least


class RescueSettings(NamedTuple):
    stores: tuple[str, ...]
    partitions: int
    copies: int
    min_copies: int
    divisions: tuple[int, ...] = ()
    is_adding_copies: bool = False  # If so, a message may have only one copy, whatever `min_copies` is.

    @property
    def layouts(self) -> Layouts:
        """The logs that the system keeps. There are two sets during a division."""
        return Layouts.of(self.divisions, self.partitions)


async def rescue(
    system: LocatedSystem,
    lost: Sequence[str],
    confirm: Callable[[RescueFacts], bool],
    progress: Progress,
    *,
    accept_loss: bool = False,
) -> dict[str, Any] | None:
    """Rescue the system and return the report, or None if `confirm` returns false. Raises `UsageError` or `Unavailable`."""
    progress("querying all stores")
    status = await gather(system)
    layout = _layout(status)
    if unknown := sorted(set(lost) - set(layout.stores)):
        raise UsageError(f"no store is named {' or '.join(unknown)}; the stores are {', '.join(layout.stores)}")
    supervisor = leading(status["actors"])
    watched = supervisor["watched"] if supervisor else {}
    if alive := [name for name in lost if name in status["missing"] and watched.get(name) == "connected"]:
        raise Unavailable(
            f"nothing was changed: the Supervisor is still connected to {' and '.join(alive)}, which may not be lost; if the "
            "machine is off, try again shortly; otherwise see `trilogue status`"
        )
    async with AsyncExitStack() as stack:
        connections: dict[str, Connection] = {}
        for name in layout.stores:
            if name in status["actors"] and (address := status["actors"][name]["address"]):
                connections[name] = await stack.enter_async_context(connection_to(address, system.trust))
        work = Rescue(layout, connections, tuple(dict.fromkeys(lost)))
        facts = await work.look()
        if not facts.whole and not accept_loss:
            raise Unavailable(
                f"nothing was changed: {describe_possible_loss(facts)}; try to recover their disks, or pass --accept-loss"
            )
        if not confirm(facts):
            return None

        async def note_loss() -> None:
            await note_setback(system, is_move=False)

        return {"data": status["data"], **await work.carry_out(facts, progress, note_loss, accept_loss=accept_loss)}


def describe_possible_loss(facts: RescueFacts) -> str:
    truncated = [name for name in facts.uncertain if name not in facts.lost]
    text = f"an acked message may have had only {facts.least} copies, all of them on {', '.join([*facts.lost, *truncated])}"
    return text + (f" ({', '.join(truncated)} truncated a damaged log tail, whose contents are unknown)" if truncated else "")


def _layout(status: SystemStatus) -> RescueSettings:
    """Get the `RescueSettings` from the Supervisor. Raises `Unavailable` if they are outdated, and so might omit a store."""
    supervisor = leading(status["actors"])
    if supervisor is None or not supervisor["is_current"]:
        raise Unavailable("only a Supervisor knows which stores there are, and no up-to-date one responds: try again shortly")
    stores, partitions = tuple(supervisor["stores"]), len(supervisor["partitions"])
    record = supervisor["record"]
    divisions, is_adding_copies = (*record.get("divisions", ()),), record.get("is_adding_copies", False)
    return RescueSettings(stores, partitions, supervisor["copies"], supervisor["min_copies"], divisions, is_adding_copies)


class Rescue:
    """One rescue attempt. `look` inspects the stores without changing them, and `carry_out` makes the changes."""

    def __init__(self, layout: RescueSettings, connections: dict[str, Connection], lost: tuple[str, ...]) -> None:
        self._layout = layout
        self._connections = connections
        self._lost = lost
        self._survivors = tuple(name for name in layout.stores if name not in lost)
        self._register = RegisterClient(
            founders_of(layout.stores), connections.get, DEFAULT_LIMITS, others=lambda: layout.stores
        )
        self._replicas: dict[str, partition_record.Replica] = {}
        self._acceptors: dict[str, str] = {}
        self._epochs: dict[int, int] = {}
        self._addresses: dict[int, str] = {}

    async def look(self) -> RescueFacts:
        """Inspect the surviving stores. Raises `Unavailable` if a rescue is unnecessary or impossible."""
        survey = await self._register.survey()
        voter_set = survey.voter_set
        if voter_set is None:
            raise Unavailable("no responding store knows of a metadata quorum: it never existed, or too much is lost")
        self._acceptors = survey.acceptors
        resumed = await self._check_lost(voter_set)
        await self._check_survivors(voter_set)
        records = await self._old_records(voter_set)
        self._check_records(records)
        uncertain = await self._inspect_partitions(records)
        min_copies = 1 if self._layout.is_adding_copies else self._layout.min_copies
        return RescueFacts(
            voter_set=voter_set,
            votes=tuple(name for name in voter_set.acceptors if self._has_vote(voter_set, name)),
            lost=self._lost,
            left=self._survivors,
            fresh=tuple(name for name in self._lost if name in self._acceptors),
            partitions=self._layout.partitions,
            least=least_ensemble(min_copies, [one for record in records.values() for one in record.ranges]),
            uncertain=uncertain,
            resumed=resumed,
        )

    def _has_vote(self, voter_set: VoterSet, name: str) -> bool:
        return self._acceptors.get(name) == voter_set.acceptors[name]

    async def _check_lost(self, voter_set: VoterSet) -> bool:
        """Raise if the quorum has a majority or a "lost" store is intact. Return true if an interrupted rescue must resume."""
        votes = [name for name in voter_set.acceptors if self._has_vote(voter_set, name)]
        enough = len(votes) >= voter_set.majority
        if enough and is_first(voter_set.number) and voter_set.number > 1 and not await self._is_complete():
            # Do not check whether "lost" stores vote. An empty replacement has the lost store's name, and may be a new voter.
            return True
        for name in self._lost:
            if name in votes:
                raise Unavailable(f"{name} responds and its state is intact: it is not lost; nothing was changed")
        if not enough:
            return False
        raise Unavailable(
            f"nothing to rescue: {len(votes)} of the {len(voter_set.acceptors)} stores of the metadata quorum respond "
            f"({', '.join(votes)}), and {voter_set.majority} are enough; lost stores are replaced automatically"
        )

    async def _is_complete(self) -> bool:
        try:
            await self._register.settle([*map(record_key, self._layout.layouts.logs)], timeout_ms=UNFINISHED_MS)
        except Unavailable:
            return False
        return True

    async def _check_survivors(self, voter_set: VoterSet) -> None:
        """Raise `Unavailable` if a surviving store does not respond, or if a surviving voter's identity has changed."""
        for name in self._survivors:
            connection = self._connections.get(name)
            if connection is None:
                raise Unavailable(
                    f"{name} does not respond: a rescue needs every store that is not lost; wait until it is back, or pass "
                    f"--lost {name} if it is permanently lost"
                )
            info = connection.peer_info
            if not isinstance(info.get("store"), str) or not isinstance(info.get("incarnation"), int):
                raise Unavailable(f"{name} is not open yet, or refuses to serve (`trilogue status` shows why): fix that first")
            self._replicas[name] = partition_record.Replica(name, info["store"], info["incarnation"])
            if name in voter_set.acceptors and name in self._acceptors and not self._has_vote(voter_set, name):
                raise Unavailable(f"{name} is no longer the same store, because its directory was emptied: add --lost {name}")
        if not self._survivors:
            raise Unavailable("no store has survived: there is no data to recover")

    async def _old_records(self, voter_set: VoterSet) -> dict[int, partition_record.PartitionRecord]:
        """Return the newest partition records that the surviving stores accepted. Lost stores may have had newer records."""
        found: dict[int, partition_record.PartitionRecord] = {}
        first = max(1, voter_set.number // ERA * ERA, voter_set.number - VOTER_SETS_BACK)
        for number in range(voter_set.number, first - 1, -1):
            pending = [p for p in self._layout.layouts.logs if p not in found]
            cells = await asyncio.gather(*(self._accepted(number, record_key(partition)) for partition in pending))
            found |= {p: partition_record.decode_record(data) for p, data in zip(pending, cells, strict=True) if data}
        return found

    async def _accepted(self, number: int, key: str) -> bytes:
        """Return the value of `key` with the highest Paxos ballot among the surviving voters, or b"" if there is none."""
        best = NO_BALLOT, b""
        for name in self._survivors:
            try:
                response = await self._connections[name].request(wire.Prepare(number, key, *NO_BALLOT))
            except Refused:
                continue  # This store is not a member of voter set `number`.
            vote = vote_from_prepare(response, DEFAULT_LIMITS.register_data_bytes_max)
            if vote.value is not None and vote.value.version:
                best = max(best, (vote.accepted, vote.value.data))
        _, data = best
        return data

    def _check_records(self, records: dict[int, partition_record.PartitionRecord]) -> None:
        """Raise `Unavailable` if a "lost" replica still has its data, or if a surviving replica's identity has changed."""
        for partition, record in records.items():
            self._epochs[partition] = record.epoch
            self._addresses[partition] = record.address
            for replica in (replica for one in record.ranges for replica in one.members):
                now = self._connections[replica.name].peer_info.get("store") if replica.name in self._connections else None
                if replica.name in self._lost and now == replica.store:
                    raise Unavailable(f"{replica.name} responds and still has its data: it is not lost; nothing was changed")
                if replica.name in self._survivors and now != replica.store:
                    raise Unavailable(
                        f"{replica.name} is not the store that partition {partition} was written to, because its directory was "
                        f"emptied: add --lost {replica.name}"
                    )

    async def _inspect_partitions(self, records: dict[int, partition_record.PartitionRecord]) -> tuple[str, ...]:
        """Record the highest known epochs, and return the stores that may have lost frames that they once held."""
        uncertain: set[str] = set()
        for name in self._survivors:
            status: StoreStatus = await self._connections[name].request(wire.Status())
            for number, one in status["partitions"].items():
                if not one["certain"]:
                    uncertain.add(name)
                self._epochs[int(number)] = max(self._epochs.get(int(number), 0), int(one["epoch"]))
            for record in records.values():
                now = self._replicas[name]
                if any(m.store == now.store and m.incarnation != now.incarnation for m in record.ranges[-1].members):
                    uncertain.add(name)
        return tuple(sorted(uncertain))

    async def carry_out(
        self, facts: RescueFacts, progress: Progress, note_loss: Callable[[], Awaitable[None]], *, accept_loss: bool
    ) -> dict[str, Any]:
        """Perform the confirmed rescue. Raises `Unavailable` if it would lose data and `accept_loss` is false."""
        writer = f"rescue {uuid.uuid4().hex}"
        epochs: dict[int, int] = {}
        recoveries: dict[int, Recovery] = {}
        for partition in self._layout.layouts.logs:
            progress(f"fencing partition {partition_number(partition)} of {self._layout.partitions}")
            epochs[partition], responses = await self._fence(partition, writer)
            logs = await self._surviving_logs(partition, responses)
            vacant = partition_record.Replica(self._lost[0] if self._lost else "nobody", VACANT + uuid.uuid4().hex, 0)
            recoveries[partition] = recover(logs, self._layout.copies, self._layout.min_copies, vacant)
        self._check_recoveries(recoveries, accept_loss=accept_loss)
        if not facts.whole or any(one.doubts for one in recoveries.values()):
            await note_loss()  # No partition opens before its writer knows that seqs may be reused.
        voter_set = facts.voter_set if facts.resumed else rescued(facts.voter_set.number, self._new_voters(facts))
        progress(f"forming the new metadata quorum (voter set {voter_set.number}) on {', '.join(voter_set.acceptors)}")
        await self._register.adopt(voter_set)
        await self._register.tell(voter_set, self._connections)
        if (layouts := self._layout.layouts).is_copying:
            # Restore it as undecided. If a parent has sealed its log, the Supervisor decides to switch again.
            await self._register.restore(partition_record.decision_key(layouts), 0, b"")
        kept = set()
        for partition, recovery in recoveries.items():
            progress(f"restoring the record of partition {partition_number(partition)} of {self._layout.partitions}")
            epoch = epochs[partition] if facts.whole and not recovery.doubts else max(epochs[partition], SET_BACK_EPOCH)
            record = partition_record.PartitionRecord(epoch, writer, self._addresses.get(partition, ""), recovery.ranges)
            version = voter_set.number // ERA * VERSION_STEP
            if isinstance(await self._register.restore(record_key(partition), version, encode_record(record)), VersionConflict):
                kept.add(partition)  # An earlier rescue already restored this record.
        return self._report(facts, voter_set, recoveries, kept)

    def _new_voters(self, facts: RescueFacts) -> dict[str, str]:
        """Choose the new voters: first the intact old voters, then other surviving stores, then empty replacements."""
        order = dict.fromkeys([*facts.votes, *self._survivors, *facts.fresh])
        return {name: self._acceptors[name] for name in [name for name in order if name in self._acceptors][:FOUNDERS]}

    async def _fence(self, partition: int, writer: str) -> tuple[int, dict[str, FenceResponse]]:
        """Fence the partition. Return the new epoch and each surviving store's response."""
        for _ in range(FENCE_ATTEMPTS):
            views = await self._request_survivors(wire.Inspect(partition))
            seen = max(self._epochs.get(partition, 0), *(view.epoch for view in views.values()))
            epoch = seen + EPOCH_STEP
            try:
                fence = wire.Fence(partition, epoch, writer, self._addresses.get(partition, ""))
                responses = await self._request_survivors(fence)
            except Refused as refusal:
                if refusal.code != Code.DEPOSED:
                    raise Unavailable(f"partition {partition} cannot be fenced: {refusal.text}") from None
                continue  # A writer took over with a higher epoch first.
            return epoch, responses
        raise Unavailable(f"partition {partition} cannot be fenced, because writers keep taking it over: run the rescue again")

    async def _request_survivors[Value](self, request: wire.Request[Value]) -> dict[str, Value]:
        """Send a request to every surviving store, and return the responses by name. Raises `Unavailable` or `Refused`."""
        responses = await asyncio.gather(*(self._connections[name].request(request) for name in self._survivors))
        return dict(zip(self._survivors, responses, strict=True))

    async def _surviving_logs(self, partition: int, responses: dict[str, FenceResponse]) -> list[SurvivingLog]:
        """Return each store's fence response, with CRCs that show if its log continues another's."""
        bases = sorted({response.base for response in responses.values() if response.base > 1})
        lasts = {name: one.tail[-1].frame_index if one.tail else one.base - 1 for name, one in responses.items()}
        base_prevs = dict.fromkeys(responses, 0)
        for name, response in responses.items():
            if response.base > 1:
                header = await self._header(name, partition, response.base) if lasts[name] >= response.base else None
                base_prevs[name] = header.prev_crc if header is not None else response.tail[0].crc
        wanted = {response.base - 1: base_prevs[name] for name, response in responses.items()}
        logs = []
        for name, response in responses.items():
            last = lasts[name]
            links = {}
            for index in (base - 1 for base in bases if response.base <= base - 1 <= last):
                if (header := await self._header(name, partition, index)) is not None:
                    # A span's frames are committed, so it has the same frame as any other store.
                    links[index] = header.header_crc if header.index == index else wanted[index]
            logs.append(SurvivingLog(self._replicas[name], response, base_prevs[name], links))
        return logs

    async def _header(self, name: str, partition: int, index: int) -> Header | None:
        try:
            frames = await self._connections[name].request(wire.Frames(index, index).at(partition))
        except Refused as refusal:
            raise Unavailable(f"{name} cannot read frame {index} of partition {partition}: {refusal.text}") from None
        return header_of(frames[0], DEFAULT_LIMITS.frame_bytes_max) if frames else None

    def _check_recoveries(self, recoveries: dict[int, Recovery], *, accept_loss: bool) -> None:
        for partition, one in recoveries.items():
            if one.conflict:
                raise Unavailable(
                    f"nothing was rescued: in partition {partition} {one.conflict}; keep all directories as they are and run "
                    "`trilogue verify`"
                )
            if one.doubts and not accept_loss:
                raise Unavailable(
                    f"nothing was rescued: in partition {partition} {one.doubts[0]}; pass --accept-loss to discard them"
                )

    def _report(
        self, facts: RescueFacts, voter_set: VoterSet, recoveries: dict[int, Recovery], kept: Iterable[int]
    ) -> dict[str, Any]:
        # A store that refuses to serve still responds, but reports no identity.
        serving = [name for name, connection in self._connections.items() if "store" in connection.peer_info]
        return {
            "ok": not any(one.holes for one in recoveries.values()),
            "charter": voter_set.number,
            "keepers": list(voter_set.acceptors),
            "lost": list(facts.lost),
            "left": list(facts.left),
            "whole": facts.whole,
            "stores_there": len(serving),
            "copies": self._layout.copies,
            "min_copies": self._layout.min_copies,
            "partitions": [
                {
                    "partition": partition_number(partition),
                    "frames": one.last,
                    "from": one.source,
                    "lost": [list(hole) for hole in one.holes],
                    "given_up": list(one.doubts),
                    "restored_before": partition in kept,
                }
                for partition, one in [*recoveries.items()][: self._layout.partitions]
            ],
        }
