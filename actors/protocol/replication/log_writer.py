"""The writer of a partition's log: sends each frame to all replicas, commits frames in order, and changes the ensemble.

Pure. A `LogWriter` lives for one epoch and starts where ``takeover`` ends. Stores are identified by key.

- *Commits.* A frame is committed when every replica has confirmed its index and CRC in this epoch. Commits happen in order.
  While a compare-and-set of the partition record is in flight, both the old and the new replicas must confirm (BookKeeper
  #1591).
- *Fixed frames.* A frame's bytes never change and a frame is never withdrawn: a replica that reconnects is sent the same frame
  again.
- *Joining.* A store becomes a replica in steps (``ensemble`` chooses the store). First, the store joins and receives every new
  frame. When it holds all frames that an earlier epoch may have committed (`open_at`), commits start to wait for it too. When
  it holds all committed frames, a compare-and-set records the new ensemble. The new replica therefore has every frame since its
  join, and a takeover can rely on that replica alone.
- *One epoch.* A writer that learns of a newer writer stops and never resumes (one process, one epoch).
- *Tail first.* A writer that inherits uncommitted frames appends an empty frame of its own epoch (`open_at`), and commits them
  all together. It accepts nothing new until then. A later takeover can therefore trust the log whose last frame has the highest
  (epoch, index), even if all stores have lost data. Without the empty frame, an uncommitted frame could win over a committed
  frame that has the same index but an older epoch (`tests/model`).
- *Idle logs.* When the log is idle, one empty frame notifies the stores of the last commit (`committed_upto`), so that they can
  serve the committed frames.
- *Divided logs.* A divided log must keep its `ending` (``format.inherited_frames``). So in a sealed log, the empty frame after
  the tail repeats the seal. A child that is still copying gets no such frame: its frames' contents do not depend on their
  writer.
- *Moves.* A healthy replica leaves only after its successor holds the whole log (``ensemble``), unless its store is draining.
- *Releases.* A store is *released*, and deletes its frames, only while the confirmed record does not name it, no change is
  under way, and all replicas hold the whole log. A release is a numbered JOIN, so it cannot undo a later JOIN by this or a
  newer writer.

The per-frame steps `propose` and `stored` are separate methods with plain arguments and results. Going through the events and
effects of `handle` would cost 6.6 µs per frame instead of 3.0.
"""

from collections import deque
from collections.abc import Iterable, Sequence

from trilogue.actors.protocol.format.frames import encode_frame
from trilogue.actors.protocol.format.inherited_frames import ending_of
from trilogue.actors.protocol.format.records import Inherited, pack_records
from trilogue.actors.protocol.format.refusals import Code
from trilogue.actors.protocol.invariants import require, violated
from trilogue.actors.protocol.limits import Limits
from trilogue.actors.protocol.replication import ensemble, writer_events
from trilogue.actors.protocol.replication.disk_space import stores_to_do_without
from trilogue.actors.protocol.replication.ensemble import choose_replicas
from trilogue.actors.protocol.replication.partition_record import PartitionRecord, Replica, recorded_intervals
from trilogue.actors.protocol.replication.writer_events import Backfill, FramesCommittedEffect, SendJoinEffect
from trilogue.wire import RELEASE_BASE, FenceResponse

_new = tuple.__new__
UNKNOWN = -1
"""A placeholder for a replica's last confirmed frame, used until the replica is fenced in this epoch."""


class LogWriter:
    def __init__(
        self,
        *,
        log_id: int,
        partition: int,
        version: int,
        record: PartitionRecord,
        committed: int,
        committed_crc: int,
        tail: Sequence[writer_events.Frame],
        options: ensemble.ReplicationOptions,
        limits: Limits,
        silent: Iterable[tuple[str, int]] = (),
    ) -> None:
        """Start from the partition record `record`, which names this writer and has `version` in the register.

        `committed` and `committed_crc` are the index and CRC of the last committed frame, and `tail` holds the frames after it.
        `silent` lists the connected replicas that did not respond to the takeover, as (key, start of the silence in ms).
        """
        self.epoch = record.epoch
        self._adopt(record, version)
        self.committed = committed
        self.last_index = tail[-1].frame_index if tail else committed
        self.open_at = self.last_index
        self.has_room = len(tail) < limits.frames_in_flight_max  # True if another frame may be proposed now.
        self.connected: tuple[str, ...] = ()  # the stores that receive frames: fenced replicas and joined stores
        self.changing = False  # True while an ensemble change waits for responses from stores.
        self.move: ensemble.ReplicaMove | None = None
        self._log_id = log_id
        self._partition = partition
        self._limits = limits
        self._options = options
        self._last_crc = tail[-1].crc if tail else committed_crc
        self._committed_crc = committed_crc
        # The last commit that was announced to the stores. It starts as UNKNOWN, so that each epoch sends at least one frame.
        self._announced_upto = UNKNOWN
        self._frames: deque[writer_events.Frame] = deque(tail)
        self._votes = {member.key: UNKNOWN for member in self.members}  # {store that commits wait for: last confirmed frame}
        self._joining: dict[str, int] = {}  # {joined store that commits do not wait for yet: its last confirmed frame}
        self._up: dict[str, Replica] = {}  # connected stores
        self._machines: dict[str, str] = {}  # the machine of each connected store
        self._up_since_ms: dict[str, int] = {}
        self._bases: dict[str, int] = {}  # the first frame of each fenced store's contiguous log
        self._change: ensemble.EnsembleChange | None = None
        self._merge: PartitionRecord | None = None
        self._filling = ""  # the replica that is being backfilled
        self._fills = self._joins = 0
        self._bad: dict[str, str] = {}  # {store that currently cannot be a replica: reason}
        self._pace = ensemble.StallDetector(limits, silent)
        self._slow_disks: frozenset[str] = frozenset()
        self._without_room: frozenset[str] = frozenset()
        self._met: set[str] = set()  # stores that have accepted this writer's fence or JOIN, or have disconnected
        self._now_ms = 0
        self._committed_at_tick = committed
        self._waiting_since_ms = 0  # when the wait for the next commit began
        self.has_tail = bool(tail)
        self.ending = ending_of(tail[-1].data) if tail else None  # That of the tail.
        if tail and not isinstance(self.ending, Inherited):
            self.has_room = True
            records = [] if self.ending is None else [self.ending]
            self.propose(pack_records(records), len(records))
            self.open_at = self.last_index

    def _adopt(self, record: PartitionRecord, version: int) -> None:
        self.record = record
        self.version = version
        # The fewest copies of any committed frame. Old frames count too, because a retry's ack may be for an old message.
        self.copies = min([len(one.members) for one in record.ranges])

    @property
    def members(self) -> tuple[Replica, ...]:
        return self.record.ranges[-1].members

    @property
    def committed_crc(self) -> int:
        return self._committed_crc

    @property
    def machines(self) -> int:
        """The number of distinct machines that the replicas are on, as far as is known, and at most one per wanted copy."""
        return min(self._options.copies, len({self._machines.get(member.key, member.key) for member in self.members}))

    @property
    def missing(self) -> list[str]:
        return [member.name for member in self.members if member.key not in self.connected]

    @property
    def confirmers(self) -> list[str]:
        """The keys of the stores that a commit waits for. A newer writer cannot commit without fencing one of them."""
        return [*self._votes]

    @property
    def is_at_rest(self) -> bool:
        """True if all frames are committed, all replicas are connected, and no ensemble change or backfill is running."""
        is_settled = self._change is None and self._merge is None and not self._filling
        return self.last_index == self.committed and is_settled and not self.missing

    @property
    def holding_up(self) -> list[str]:
        """The names of the replicas that have blocked a commit for at least `member_lag_ms`."""
        if self._now_ms - self._waiting_since_ms < self._limits.member_lag_ms:
            return []
        return [member.name for member in self.members if self._votes.get(member.key, UNKNOWN) <= self.committed]

    @property
    def whole(self) -> list[str]:
        """The keys of the fenced replicas that hold the whole log."""
        return [m.key for m in self.members if m.key in self.connected and self._bases.get(m.key) == 1]

    @property
    def problems(self) -> dict[str, str]:
        """{store key: description} for connected stores that are slow or unusable."""
        slow = dict.fromkeys(sorted(self._slow), "it is slower than the others")
        return {**slow, **dict.fromkeys(sorted(self._without_room), "it lacks space"), **self._bad}

    @property
    def _slow(self) -> set[str]:
        """The stores that serve only if there is no better one. That includes those without room."""
        return {*self._pace.stalled, *self._pace.trailing, *self._slow_disks, *self._without_room}

    @property
    def spares(self) -> list[str]:
        unfit = {*(member.key for member in self.members), *self._bad, *self._without_room}
        return [member.name for key, member in self._up.items() if key not in unfit]

    def handle(self, event: object) -> list[writer_events.Effect]:
        match event:
            case writer_events.FramesStoredEvent():
                upto = self.stored(*event)
                return ([FramesCommittedEffect(upto)] if upto else []) + self.go_on()
            case writer_events.PayloadProposedEvent(payload, records):
                return [writer_events.SendFrames(self.connected, [self.propose(payload, records)])]
            case writer_events.StoreUpEvent(member, machine):
                return self._on_up(member, machine)
            case writer_events.StoreLostEvent(store):
                return self._on_lost(store)
            case writer_events.OptionsChangedEvent(options):
                self._options = options
                return self._consider()
            case writer_events.SlowDisksEvent(stores):
                self._slow_disks = stores
                return self._consider()
            case writer_events.FullDisksEvent(stores):
                self._without_room = stores
                return self._consider()
            case writer_events.MoveOrderedEvent(source, target):
                return self._on_move(source, target)
            case writer_events.ReleaseOrderedEvent(name):
                return self._on_release(name)
            case writer_events.FencedEvent(store, answer):
                return self._on_fenced(store, answer)
            case writer_events.JoinedEvent():
                return self._on_joined(event)
            case writer_events.RecordWriteResultEvent():
                return self._on_settled(event)
            case writer_events.BackfillDoneEvent(number, store, base):
                if store != self._filling or number != self._fills:
                    return []  # This backfill is obsolete: the store has disconnected since, and may hold fewer frames now.
                self._bases[store] = base
                self._filling = ""
                return self._consider()
            case writer_events.FramesRefusedEvent():
                return self._on_not_stored(event)
            case writer_events.IdleEvent():
                return self._on_idle()
            case writer_events.WriterTickEvent(now_ms):
                return self._on_tick(now_ms)
            case _:
                return []  # The event is meant for an earlier stage (takeover or partition creation), which has finished.

    # ------------------------------------------------------------------ frames

    def propose(self, payload: bytes, count: int) -> bytes:
        """Return the next frame, built from `payload` with `count` records. The caller sends it to all `connected` stores."""
        if not self.has_room:
            violated("a frame was proposed beyond the window")
        index = self.last_index + 1
        frame, crc = encode_frame(
            log_id=self._log_id,
            partition=self._partition,
            epoch=self.epoch,
            index=index,
            prev_crc=self._last_crc,
            count=count,
            committed_upto=self.committed,
            payload=payload,
        )
        if len(frame) > self._limits.frame_bytes_max:
            violated("a frame of {} bytes was made", len(frame))
        self.last_index = index
        self._last_crc = crc
        self._announced_upto = self.committed
        self._frames.append(_new(writer_events.Frame, (index, crc, frame)))
        self.has_room = index - self.committed < self._limits.frames_in_flight_max
        return frame

    def stored(self, store: str, epoch: int, upto: int, crc: int) -> int:
        """Note a confirmation. Return the last committed frame, or 0 if unchanged. While `changing`, call `go_on` next."""
        votes = self._votes
        held = votes.get(store)
        if held is None:
            votes = self._joining
            held = votes.get(store)
        if held is None or epoch != self.epoch or upto <= held:
            return 0
        if upto > self.last_index:
            violated("{} confirms frame {}, which was never sent", store, upto)
        frames = self._frames
        first = frames[0].frame_index if frames else self.last_index + 1
        if upto >= first and frames[upto - first].crc != crc:
            violated("{} confirms another frame at {}", store, upto)
        votes[store] = upto
        upto = min(self._votes.values())
        return self._commit(upto) if upto > self.committed and upto >= self.open_at else 0

    def _commit(self, upto: int) -> int:
        frames = self._frames
        frame = frames[upto - frames[0].frame_index]
        if frame.frame_index != upto:
            violated("commits are out of order")
        self._committed_crc = frame.crc
        self.committed = upto
        kept = upto if self._change is None else min(upto, self._change.first - 1)
        while frames and frames[0].frame_index <= kept:
            frames.popleft()
        self.has_room = self.last_index - upto < self._limits.frames_in_flight_max
        return upto

    def _commit_if_all(self) -> list[writer_events.Effect]:
        upto = min(self._votes.values())
        return [FramesCommittedEffect(self._commit(upto))] if upto > self.committed and upto >= self.open_at else []

    def _on_idle(self) -> list[writer_events.Effect]:
        if self.last_index != self.committed or self.committed == self._announced_upto:
            return []
        effect = writer_events.SendFrames(self.connected, [self.propose(pack_records([]), 0)])
        # Count the empty frame as announced, or an idle log would send empty frames forever.
        self._announced_upto = self.last_index
        return [effect]

    # ------------------------------------------------------------------ store connections

    def note_lost(self, stores: Iterable[str]) -> None:
        """Record that these stores have disconnected. They do not get the grace period of a store that is still starting."""
        self._met.update(stores)

    def _on_up(self, member: Replica, machine: str) -> list[writer_events.Effect]:
        key = member.key
        self._up[key] = member
        self._machines[key] = machine or key
        self._up_since_ms[key] = self._now_ms
        self._bad.pop(key, None)
        self._pace.forgive(key)
        if key in self._votes:
            return [writer_events.SendFenceEffect(key, self.epoch)]
        return self._consider()

    def _on_lost(self, store: str) -> list[writer_events.Effect]:
        for known in (self._up, self._machines, self._up_since_ms, self._joining):
            known.pop(store, None)
        self._disconnect(store)
        change = self._change
        if change is not None and change.record is None and any(member.key == store for member in change.members):
            self._drop_change()
        return [*self._commit_if_all(), *self._consider()]

    def _disconnect(self, store: str) -> None:
        self.connected = tuple(key for key in self.connected if key != store)
        if self._filling == store:
            self._filling = ""

    def _on_fenced(self, store: str, answer: FenceResponse) -> list[writer_events.Effect]:
        if store not in self._votes or store not in self._up:
            return []
        held = {entry.frame_index: entry.crc for entry in answer.tail}
        last = max(held, default=answer.base - 1)
        if last < self.committed or held.get(self.committed, self._committed_crc) != self._committed_crc:
            self._bad[store] = f"it lacks frame {self.committed}, which it had confirmed"
            return self._consider()
        match = self._matching(self.committed, held)
        self._bases[store] = answer.base
        self._met.add(store)
        self._votes[store] = max(match, self._votes[store])
        return [*self._send_from(store, match), *self._commit_if_all(), *self._consider()]

    def _matching(self, match: int, held: dict[int, int]) -> int:
        """Return the last frame that a store's log shares with this writer's log. The logs are known to agree up to `match`."""
        for frame in self._frames:
            if frame.frame_index > match:
                if held.get(frame.frame_index) != frame.crc:
                    break
                match = frame.frame_index
        return match

    def _send_from(self, store: str, match: int) -> list[writer_events.Effect]:
        self.connected = (*(key for key in self.connected if key != store), store)
        rest = [frame.data for frame in self._frames if frame.frame_index > match]
        return [writer_events.SendFrames((store,), rest)] if rest else []

    def _on_not_stored(self, event: writer_events.FramesRefusedEvent) -> list[writer_events.Effect]:
        if event.epoch != self.epoch:
            return []
        if event.code != Code.FULL:
            return [writer_events.WriterStoppedEffect(f"{event.store} refuses epoch {self.epoch}: {event.text}")]
        self._bad[event.store] = event.text
        change = self._change
        if change is not None and change.record is None and event.store in change.fresh:
            self._drop_change()
        return [*self._commit_if_all(), *self._consider()]

    # ------------------------------------------------------------------ changes of the ensemble

    def _consider(self) -> list[writer_events.Effect]:
        if self._change is not None or self._merge is not None:
            return []
        wanted = self._next_replicas()
        if wanted is None:
            return self._fill_or_merge()
        fresh = frozenset(member.key for member in wanted) - self._votes.keys()
        if any(member.key not in self.connected for member in wanted if member.key not in fresh):
            return []
        self._joins += 1
        first = self.committed + 1
        self.changing = True
        change = self._change = ensemble.EnsembleChange(self._joins, wanted, fresh, first, self._committed_crc, self._now_ms)
        ranges = self.record.ranges
        asks: list[writer_events.Effect] = [
            SendJoinEffect(m.key, change.number, first, change.prev_crc, recorded_intervals(ranges, m.store, m.incarnation))
            for m in wanted
            if m.key in fresh
        ]
        return asks or self.go_on()

    def _next_replicas(self) -> tuple[Replica, ...] | None:
        """Return the next ensemble, or None if nothing should change now."""
        members = self.members
        if self.move is None or not self._can_continue(self.move):
            self.move = None
            failed = self._failed()
            settled = [key for key, ms in self._up_since_ms.items() if self._now_ms - ms >= self._limits.spread_after_ms]
            partial = [member.key for member in members if member not in self.record.ranges[0].members]
            avoided = self._avoided()
            wanted = choose_replicas(self._options, members, self._up, failed, avoided, self._machines, settled, partial)
            if wanted is None or (move := ensemble.move_between(members, wanted)) is None or not self._can_continue(move):
                return wanted
            self.move = move
        return self.move.next_replicas(members, self.whole)

    def _failed(self) -> set[str]:
        """Return the stores that must leave: the lost and damaged ones, and silent and full ones if `min_copies` allows it."""
        keys = [member.key for member in self.members]
        options = self._options
        failed = {member.key for member in self.members if self._is_gone(member)} | self._bad.keys()
        if silent := self._pace.silent_stores(keys, is_one_lost=not failed.isdisjoint(keys)):
            eligible = {key for key, store in self._up.items() if key in keys or store.name not in options.leaving}
            if len(eligible - failed - silent) >= options.min_copies:
                failed |= silent
        if self._without_room:
            failed |= stores_to_do_without(self._without_room, [key for key in keys if key not in failed], options.min_copies)
        return failed

    def _can_continue(self, move: ensemble.ReplicaMove) -> bool:
        unfit = {*self._slow, *self._bad}
        healthy = [one for key, one in self._up.items() if key not in unfit and one.name not in self._options.leaving]
        return move.can_continue(self.members, self._options.copies, healthy)

    def _on_move(self, source: str, target: str) -> list[writer_events.Effect]:
        stores = {one.name: one for one in self._up.values()}
        if self.move is None and source in stores and target in stores:
            self.move = ensemble.ReplicaMove(stores[source], stores[target])
        return self._consider()

    def _on_release(self, name: str) -> list[writer_events.Effect]:
        store = next((one for one in self._up.values() if one.name == name), None)
        if store is None or not self._can_do_without(store):
            return []
        self._joins += 1
        return [SendJoinEffect(store.key, self._joins, *RELEASE_BASE, [])]

    def _can_do_without(self, store: Replica) -> bool:
        is_settled = self._change is None and len(self.record.ranges) == 1 and self.committed >= self.open_at
        is_whole = len(self.whole) == len(self.members) >= self._options.copies
        return is_settled and is_whole and all(member.store != store.store for member in self.members)

    def _avoided(self) -> set[str]:
        """Return the slow stores to replace and not to choose. A stalled replica blocks all commits, so it is replaced first,
        and by a store that is merely slow if there is no better one."""
        slow = self._slow
        stalled = self._pace.stalled.keys()
        if stalled.isdisjoint(self._votes):
            return slow
        unfit = {*slow, *self._votes, *self._bad}
        fast = sum(key not in unfit and store.name not in self._options.leaving for key, store in self._up.items())
        return stalled | slow.difference(self._votes) if fast >= len(stalled & self._votes.keys()) else set(stalled)

    def _is_gone(self, member: Replica) -> bool:
        """Return whether a replica is lost. A replica that has never connected gets a grace period, as it may be starting."""
        if member.key in self._up:
            return False
        return member.key in self._met or ensemble.is_replaced(member, self._up) or self._now_ms >= self._limits.member_grace_ms

    def _on_joined(self, event: writer_events.JoinedEvent) -> list[writer_events.Effect]:
        change = self._change
        store = event.store
        if change is None or change.number != event.number or store not in change.fresh or store not in self._up:
            return []
        held = {entry.frame_index: entry.crc for entry in event.answer.tail}
        match = self._matching(change.first - 1, held)
        self._joining[store] = match
        self._bases[store] = event.answer.base
        self._met.add(store)
        return [*self._send_from(store, match), *self.go_on()]

    def go_on(self) -> list[writer_events.Effect]:
        """Advance the ensemble change if the joined stores have caught up far enough (*joining*)."""
        change = self._change
        if change is None or change.record is not None:
            return []
        votes = self._votes
        joining = self._joining
        if any(key not in votes for key in change.fresh):
            if any(joining.get(key, UNKNOWN) < self.open_at for key in change.fresh):
                if self.last_index - change.first >= self._limits.join_frames_max:
                    self._drop_change()  # The store cannot keep up. Waiting would mean buffering too many frames for it.
                return []
            for key in change.fresh:  # From now on, commits wait for the new stores, so that those stores can catch up.
                votes[key] = joining.pop(key)
        if any(votes[key] < self.committed for key in change.fresh):
            return []
        first = max(self.record.ranges[-1].first, self.committed + 1)
        require(change.first <= first, "a store joined at {} for a range from {}", change.first, first)
        record = self.record._replace(ranges=ensemble.with_range(self.record.ranges, first, change.members))
        change.record = record
        return [writer_events.WriteRecordEffect(self.version, record)]

    def _drop_change(self) -> None:
        change = self._change
        self._change = None
        self.changing = False
        assert change is not None
        for key in change.fresh:
            self._joining.pop(key, None)
            self._votes.pop(key, None)
            self._disconnect(key)

    def _on_settled(self, event: writer_events.RecordWriteResultEvent) -> list[writer_events.Effect]:
        if event.text:
            return [writer_events.WriterStoppedEffect(event.text)]
        change = self._change
        self._change = None
        self.changing = False
        merge = self._merge
        self._merge = None
        record = merge if merge is not None else change.record if change is not None else None
        require(record is not None, "a compare-and-set is settled that was never asked for")
        assert record is not None
        self._adopt(record, event.version)
        self._pace.unjoined.clear()
        inside = {member.key for member in self.members}
        for key in [key for key in self._votes if key not in inside]:
            del self._votes[key]
            self._disconnect(key)
        return [*self._commit_if_all(), *self._consider()]

    def _fill_or_merge(self) -> list[writer_events.Effect]:
        """Backfill the frames from before the last ensemble change, to one replica at a time.

        Once all replicas have those frames, merge the last two frame ranges of the partition record. With only one range,
        backfill the holes from damage that has not raised a store's incarnation (``journal.scan``).
        """
        ranges = self.record.ranges
        if self._filling or self.committed < self.open_at:
            return []
        older = ranges[max(0, len(ranges) - 2)]
        for key in (member.key for member in self.members):
            if key not in self.connected:
                return []
            base = self._bases.get(key, ranges[-1].first)
            if base > older.first:
                holders = {m.store for m in older.members}
                exact = {m.key for m in older.members}
                # After a data loss, a source store may lack frames or hold superseded frames, so the receiver checks CRCs.
                found = (k for k, m in self._up.items() if m.store in holders and k != key)
                sources = tuple(sorted(found, key=lambda k: (k not in exact, k in self._slow)))
                if not sources:
                    continue
                self._filling = key
                self._fills += 1
                return [Backfill(self._fills, key, older.first, base - 1, sources)]
        if len(ranges) < 2 or any(self._bases.get(member.key, ranges[-1].first) > older.first for member in self.members):
            return []
        self._merge = self.record._replace(ranges=ensemble.merged(ranges))
        return [writer_events.WriteRecordEffect(self.version, self._merge)]

    # ------------------------------------------------------------------ time

    def _on_tick(self, now_ms: int) -> list[writer_events.Effect]:
        self._now_ms = now_ms
        if self._committed_at_tick != self.committed or self.committed == self.last_index:
            self._committed_at_tick = self.committed
            self._waiting_since_ms = now_ms
        change = self._change
        silent = [key for key in self._votes if key in self._up and key not in self.connected]
        # A store that is still joining does not hold up commits, so it must not hide a replica that does.
        is_steady = not self.missing and (change is None or (change.record is None and change.fresh.isdisjoint(self._votes)))
        self._pace.update(now_ms, silent, self._votes if is_steady else {}, self._waiting_since_ms)
        if change is not None and change.record is None and now_ms - change.began_ms >= self._pace.patience_ms:
            held = {**self._joining, **self._votes}
            behind = [key for key in change.fresh if held.get(key, UNKNOWN) < max(self.open_at, self.committed)]
            self._pace.mark_unjoined(behind, now_ms)
            self._drop_change()
        return [*self._commit_if_all(), *self._consider()]
