"""Builds an open partition and its services, and connects them.

This module says which service gets each type of message, each effect of the sequencer, each commit and each closed connection.
A service takes the `OpenPartition`, and knows no other service.
"""

import asyncio
from collections.abc import Callable, Iterable, Mapping
from functools import partial
from typing import Any

from trilogue.actors.config import SessionConfig
from trilogue.actors.net.connection import Connection
from trilogue.actors.net.server import Server
from trilogue.actors.protocol.delivery.result_waiters import ResultWaiters
from trilogue.actors.protocol.format.records import STORED_AT_US, Run
from trilogue.actors.protocol.format.wire_messages import MessageType
from trilogue.actors.protocol.layout import Layout
from trilogue.actors.protocol.sequencing.conditional_writes import PendingWrite
from trilogue.actors.protocol.sequencing.sequencer_events import (
    AckedEffect,
    Effect,
    HeadsLoadedEffect,
    LookupEffect,
    MutationDecidedEffect,
    ReadableEffect,
    RecordCommittedEffect,
    RefusedEffect,
    RevisionChangedEffect,
)
from trilogue.actors.replication.replicated_log import ReplicatedLog
from trilogue.actors.session.backup_holds import BackupHolds
from trilogue.actors.session.call_results import CallResults
from trilogue.actors.session.class_names import ClassNames
from trilogue.actors.session.contested_commits import ContestedCommits
from trilogue.actors.session.followers import Followers
from trilogue.actors.session.grant_changes import GrantChanges
from trilogue.actors.session.list_and_seek import SessionSearch
from trilogue.actors.session.move_requests import MoveRequests
from trilogue.actors.session.mutation_requests import MutationRequests
from trilogue.actors.session.open_partition import LogEnd, OpenPartition
from trilogue.actors.session.own_calls import serve_own_call
from trilogue.actors.session.read_only_calls import ReadOnlyCalls
from trilogue.actors.session.readers import Readers
from trilogue.actors.session.reads import Reads
from trilogue.actors.session.recalls import Recalls
from trilogue.actors.session.retention import Retention
from trilogue.actors.session.router import MessageRouter, OnRequest
from trilogue.actors.session.signs_of_life import SignsOfLife
from trilogue.actors.session.submissions import Submissions
from trilogue.actors.session.worker_feed import WorkerFeed


class PartitionServices:
    """Everything that exists only while a partition is open. `waiters` and `movers` are older, as their messages may be."""

    def __init__(
        self,
        config: SessionConfig,
        layout: Layout,
        log: ReplicatedLog,
        server: Server,
        end: LogEnd,
        waiters: ResultWaiters,
        movers: Mapping[Connection, str],
        greet_all: Callable[[], None],
    ) -> None:
        self.partition = partition = OpenPartition(config, layout, log, server, end, self._run_effects, movers)
        self.readers = Readers(partition)
        self.retention = Retention(partition, config)
        classes = ClassNames(partition)
        self._submissions = Submissions(partition, classes)
        self._signs_of_life = SignsOfLife(log, partition.limits.ping_ms / 1000)
        self._recalls = Recalls(partition)
        self._mutations = MutationRequests(partition, classes)
        self._reads = Reads(partition)
        self._search = SessionSearch(partition)
        self._followers = Followers(partition)
        is_takeover = log.epoch > 1 or layout.generation > 0
        self._contested = ContestedCommits(partition, is_takeover=is_takeover)
        self._worker_feed = WorkerFeed(partition, self._contested.joined)
        self._results = CallResults(partition, waiters)
        self._read_only_calls = ReadOnlyCalls(partition)
        self._holds = BackupHolds(partition)
        self._grants = GrantChanges(partition, is_takeover=is_takeover)
        self._moves = MoveRequests(partition, greet_all)
        self._counted_messages = 0

    def add_routes(self, router: MessageRouter) -> None:
        """Have the router pass the partition's messages to their services."""

        def submit(connection: Connection, message: list[Any]) -> None:
            self._signs_of_life.submitted(connection)
            self._submissions.submit(connection, message)
            if router.is_beside_bulk(connection):
                self._reads.anticipate(message[1])

        def of_sender(serve: OnRequest, connection: Connection, request: int, arguments: list[Any]) -> None:
            self._signs_of_life.submitted(connection)
            serve(connection, request, arguments)

        router.add(
            one_way={
                MessageType.SUBMIT: submit,
                MessageType.GIVE_UP: self._submissions.give_up,
                MessageType.CREDIT: self.readers.credit,
                MessageType.UNSUBSCRIBE: self.readers.unsubscribe,
                MessageType.AWAIT: self._results.await_calls,
                MessageType.ANSWER: self._read_only_calls.answer,
                MessageType.WITHDRAW: self._read_only_calls.withdraw,
            },
            requests={
                MessageType.WRITE: partial(of_sender, self._submissions.write),
                MessageType.RELAY: partial(of_sender, self._mutations.relay),
                MessageType.PLACE: self._mutations.place,
                MessageType.MOVE_STATE: self._moves.change,
                MessageType.COPY: self._moves.copy,
                MessageType.HISTORY: self._reads.history,
                MessageType.NEWEST: self._reads.newest,
                MessageType.HEADS: self._reads.heads,
                MessageType.EXTENTS: self._reads.extents,
                MessageType.HOLDERS: self._reads.holders,
                MessageType.TRIM: self._reads.trim,
                MessageType.SUBSCRIBE: self.readers.subscribe,
                MessageType.SIGNAL: self.readers.signal,
                MessageType.LIST: self._search.list_sessions,
                MessageType.SEEK: self._search.seek,
                MessageType.FOLLOW: self._followers.follow,
                MessageType.MARK: self._followers.mark,
                MessageType.FEED: self._worker_feed.feed,
                MessageType.DISMISS: self._worker_feed.dismiss,
                MessageType.BLOCKED: self._worker_feed.blocked,
                MessageType.CONTEST: self._contested.contest,
                MessageType.BEGUN: self._contested.begun,
                MessageType.OWN_CALL: partial(serve_own_call, self.partition),
                MessageType.QUERY: self._read_only_calls.query,
                MessageType.GRANTS: self._grants.serve,
                MessageType.END_GRANTS: self._grants.end,
                MessageType.HOLD: self._holds.hold,
                MessageType.END_HOLD: self._holds.end_hold,
            },
        )

    def committed(self, upto: int) -> None:
        """Handle a commit: send acks, deliver to readers and workers, and propose the next frames."""
        partition = self.partition
        effects = partition.sequencer.committed(upto)
        runs: list[Run] = []
        changes: list[Effect] = []  # Most commits have none.
        for at, effect in enumerate(effects):
            if type(effect) is ReadableEffect:
                runs, runs_at = effect.runs, at
            elif type(effect) is not AckedEffect:
                changes.append(effect)
        if is_fed := partition.feeds.is_kept:
            self._worker_feed.committed(upto, runs)
        if changes or self._followers.has_watches:
            self._followers.committed(upto, runs, changes)
        if is_fed and runs:  # With a feed, a commit's runs are delivered before its acks.
            del effects[runs_at]
            self._readable(runs)
        self._run_effects(effects)
        partition.cutter.committed(upto)

    def lost(self, connection: Connection) -> None:
        """Forget a closed connection."""
        self.readers.forget(connection)
        self._signs_of_life.forget(connection)
        self._worker_feed.lost(connection)
        self._contested.lost(connection)
        self._read_only_calls.review()
        self._holds.release(connection)

    def _run_effects(self, effects: Iterable[Effect]) -> None:
        for effect in effects:
            if isinstance(effect, AckedEffect):
                self._submissions.acked(effect)
                if effect.source in self._results.waiters.listeners:
                    self._results.acked(effect.source, effect.acks)
                elif type(effect.source) is PendingWrite and effect.source.asker in self._results.waiters.listeners:
                    self._results.written(effect.source, effect.acks)
            elif isinstance(effect, ReadableEffect):
                self._readable(effect.runs)
            elif isinstance(effect, RefusedEffect):
                self._submissions.refused(effect)
            elif isinstance(effect, MutationDecidedEffect):
                if not isinstance(effect.source, asyncio.Future):
                    self._mutations.decided(effect)
                elif not effect.source.done():  # The SessionActor's own mutation.
                    effect.source.set_result(effect.answer)
            elif isinstance(effect, RevisionChangedEffect):
                self.readers.changed(effect.session)
                self._results.revised(effect.session)
            elif isinstance(effect, LookupEffect):
                self.partition.counts.cold_lookups += len(effect.asked)
                self.partition.lookups.look_up(effect, self.partition.sequencer.uncached_names)
            elif isinstance(effect, HeadsLoadedEffect):
                effect.waiter(effect.heads)
            elif isinstance(effect, RecordCommittedEffect):
                if not effect.waiter.done():
                    effect.waiter.set_result(None)
            else:
                self._recalls.add(effect.retry)

    def _readable(self, runs: list[Run]) -> None:
        """Deliver newly committed runs, and count their messages. All messages are counted with the first run's latency."""
        if self._results.waiters.actors:
            self._results.committed(runs)
        if self._grants.is_watched:
            self._grants.committed(runs)
        self.readers.deliver(runs)
        partition = self.partition
        messages = partition.sequencer.readable_messages - self._counted_messages
        self._counted_messages += messages
        partition.counts.messages_in += messages
        if not partition.sequencer.is_clock_held:
            partition.counts.waited(max(0, partition.time.now_us() - runs[0][STORED_AT_US]) / 1e6, messages)
