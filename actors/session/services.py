"""Builds an open partition and its services, and connects them.

This module says which service gets each type of message, each effect of the sequencer, each commit and each closed connection.
A service takes the `OpenPartition`, and knows no other service.
"""

import asyncio
from collections.abc import Callable, Iterable, Mapping
from functools import partial
from typing import Any

from trilogue import wire
from trilogue.actors.config import SessionConfig
from trilogue.actors.net.connection import Connection
from trilogue.actors.net.server import Server
from trilogue.actors.protocol.delivery.result_waiters import ResultWaiters
from trilogue.actors.protocol.format.blocks import Messages, runs_in, sessions_in, stored_time_of
from trilogue.actors.protocol.ids import HIDDEN, STREAMS
from trilogue.actors.protocol.layout import Layout
from trilogue.actors.protocol.sequencing.conditional_writes import PendingWrite
from trilogue.actors.protocol.sequencing.mutations import DELETE
from trilogue.actors.protocol.sequencing.sequencer_events import (
    AckedEffect,
    AnsweredEffect,
    Effect,
    HeadsLoadedEffect,
    LookupEffect,
    MutationDecidedEffect,
    PostponedEffect,
    ReadableEffect,
    RecordCommittedEffect,
    RefusedEffect,
    RevisionChangedEffect,
)
from trilogue.actors.replication.replicated_log import ReplicatedLog
from trilogue.actors.session.call_results import CallResults, serve_own_call
from trilogue.actors.session.class_names import ClassNames
from trilogue.actors.session.followers import Followers
from trilogue.actors.session.members import GrantChanges, RoomMembers
from trilogue.actors.session.mutation_requests import MoveRequests, MutationRequests
from trilogue.actors.session.open_partition import BackupHolds, LogEnd, OpenPartition
from trilogue.actors.session.readers import Readers
from trilogue.actors.session.reads import Reads, SessionSearch
from trilogue.actors.session.retention import Retention
from trilogue.actors.session.router import Handlers, MessageRouter
from trilogue.actors.session.submissions import Recalls, SignsOfLife, Submissions
from trilogue.actors.session.workers import ContestedCommits, ReadOnlyCalls, WorkerFeed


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
        self._members = RoomMembers(partition, is_takeover=is_takeover)
        self._grants = GrantChanges(partition, self._members, is_takeover=is_takeover)
        self._moves = MoveRequests(partition, greet_all)
        self._counted_messages = 0

    def handlers(self, router: MessageRouter) -> Handlers:
        def submit(connection: Connection, message: wire.Submit) -> None:
            self._signs_of_life.submitted(connection)
            self._submissions.submit(connection, message)
            if router.is_beside_bulk(connection):
                self._reads.anticipate(message.batch)

        def of_sender(serve: Callable[[Connection, Any], None], connection: Connection, request: wire.Message) -> None:
            self._signs_of_life.submitted(connection)
            serve(connection, request)

        def relay(connection: Connection, request: wire.Relay) -> None:
            session, action, *_ = request.mutation
            if action == DELETE:  # No time of last sight may follow it in the log.
                self._members.revised(session)
            self._mutations.relay(connection, request)

        return {
            wire.Submit: submit,
            wire.Credit: self.readers.credit,
            wire.Unsubscribe: self.readers.unsubscribe,
            wire.Await: self._results.await_calls,
            wire.Answer: self._read_only_calls.answer,
            wire.Withdraw: self._read_only_calls.withdraw,
            wire.Write: partial(of_sender, self._submissions.write),
            wire.Relay: partial(of_sender, relay),
            wire.Place: self._mutations.place,
            wire.MoveState: self._moves.change,
            wire.Copy: self._moves.copy,
            wire.History: self._reads.history,
            wire.Newest: self._reads.newest,
            wire.Heads: self._reads.heads,
            wire.Extents: self._reads.extents,
            wire.Holders: self._reads.holders,
            wire.Trim: self._reads.trim,
            wire.Subscribe: self.readers.subscribe,
            wire.Signal: self.readers.signal,
            wire.List: self._search.list_sessions,
            wire.Seek: self._search.seek,
            wire.Follow: self._followers.follow,
            wire.Mark: self._followers.mark,
            wire.Feed: self._worker_feed.feed,
            wire.Dismiss: self._worker_feed.dismiss,
            wire.Blocked: self._worker_feed.blocked,
            wire.Contest: self._contested.contest,
            wire.Begun: self._contested.begun,
            wire.OwnCall: partial(serve_own_call, self.partition),
            wire.Query: self._read_only_calls.query,
            wire.Grants: self._grants.serve,
            wire.EndGrants: self._grants.end,
            wire.Members: self._members.names,
            wire.Standings: self._members.standings,
            wire.Present: self._members.report,
            wire.Hold: self._holds.hold,
            wire.EndHold: self._holds.end_hold,
        }

    def committed(self, upto: int) -> None:
        partition = self.partition
        effects = partition.sequencer.committed(upto)
        messages: Messages = ()
        changes: list[Effect] = []  # Most commits have none.
        for at, effect in enumerate(effects):
            if type(effect) is ReadableEffect:
                messages, messages_at = effect.messages, at
            elif type(effect) not in (AnsweredEffect, AckedEffect):
                changes.append(effect)
        if is_fed := partition.feeds.is_kept:
            self._worker_feed.committed(upto, messages)
        if changes or self._followers.has_watches:
            self._followers.committed(upto, messages, changes)
        if is_fed and messages:  # With a feed, a commit's messages are delivered before its acks.
            del effects[messages_at]
            self._readable(messages)
        self._run_effects(effects)
        partition.cutter.committed(upto)

    def lost(self, connection: Connection) -> None:
        self.readers.forget(connection)
        self._signs_of_life.forget(connection)
        self._worker_feed.lost(connection)
        self._contested.lost(connection)
        self._read_only_calls.review()
        self._holds.release(connection)

    def _run_effects(self, effects: Iterable[Effect]) -> None:
        for effect in effects:
            if isinstance(effect, AnsweredEffect):
                self._submissions.answered(effect)
                if effect.source in self._results.waiters.listeners:
                    self._results.answered(effect)
            elif isinstance(effect, AckedEffect):
                self._submissions.add_to_write(effect)
                if type(effect.source) is PendingWrite and effect.source.asker in self._results.waiters.listeners:
                    self._results.written(effect.source, effect.acks)
            elif isinstance(effect, ReadableEffect):
                self._readable(effect.messages)
            elif isinstance(effect, RefusedEffect):
                self._submissions.add_to_write(effect)
            elif isinstance(effect, PostponedEffect):
                self._submissions.postponed(effect)
            elif isinstance(effect, MutationDecidedEffect):
                if not isinstance(effect.source, asyncio.Future):
                    self._mutations.decided(effect)
                elif not effect.source.done():  # The SessionActor's own mutation.
                    effect.source.set_result(effect.answer)
            elif isinstance(effect, RevisionChangedEffect):
                self.readers.changed(effect.session)
                self._results.revised(effect.session)
                self._members.revised(effect.session)
            elif isinstance(effect, LookupEffect):
                self.partition.counts.cold_lookups += sum(query.session != STREAMS for query in effect.asked)
                self.partition.lookups.look_up(effect, self.partition.sequencer.uncached_names)
            elif isinstance(effect, HeadsLoadedEffect):
                effect.waiter(effect.heads)
            elif isinstance(effect, RecordCommittedEffect):
                if not effect.waiter.done():
                    effect.waiter.set_result(None)
            else:
                self._recalls.add(effect.retry)

    def _readable(self, messages: Messages) -> None:
        if self._results.waiters.actors or self._grants.is_watched or self._members.is_watched:
            internal = runs_in(messages, {name for name in sessions_in(messages) if name.startswith(HIDDEN)})
            if self._results.waiters.actors:
                self._results.committed(internal)
            if self._grants.is_watched:
                self._grants.committed(internal)
            if self._members.is_watched:
                self._members.committed(internal)
        self.readers.deliver(messages)
        partition = self.partition
        count = partition.sequencer.readable_messages - self._counted_messages
        self._counted_messages += count
        partition.counts.messages_in += count
        if not partition.sequencer.queue.is_clock_held:
            partition.counts.waited(max(0, partition.time.now_us() - stored_time_of(messages[0])) / 1e6, count)
