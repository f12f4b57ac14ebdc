"""The client-facing half of a simulated SessionActor: the product's `Sequencer` and `PartitionSubscriptions`, with glue code.

It has no rules of its own. It handles events and effects as the modules of `actors.session` do, without
sockets.
"""

from collections.abc import Callable
from functools import partial
from typing import Any

from simulated.scheduler import Link, Process
from simulated.shells.store import PARTITION
from trilogue import wire
from trilogue.actors.protocol.delivery import fan_out as subscriptions
from trilogue.actors.protocol.delivery.fan_out import (
    CreditEvent,
    Deliver,
    EndSubscriptionEffect,
    PartitionSubscriptions,
    ReadPage,
    SubscribedEvent,
)
from trilogue.actors.protocol.format.blocks import batches_by_session
from trilogue.actors.protocol.format.idempotency_keys import KnownKey
from trilogue.actors.protocol.format.records import TRIM, TrimRecord, Unnumbered, unpack_record
from trilogue.actors.protocol.format.refusals import Code
from trilogue.actors.protocol.limits import Limits
from trilogue.actors.protocol.replication.writer_events import FramesRefusedEvent, FramesStoredEvent
from trilogue.actors.protocol.sequencing.sequencer import Sequencer
from trilogue.actors.protocol.sequencing.sequencer_events import (
    AnsweredEffect,
    HeadsLoadedEffect,
    HeadsRequestedEvent,
    LogRecordEvent,
    LookupEffect,
    LookupResultEvent,
    PostponedEffect,
    ReadableEffect,
    RecalledEvent,
    RecallEffect,
    RecordCommittedEffect,
    Retry,
    StoredSessionState,
    SubmittedEvent,
)
from trilogue.actors.protocol.sequencing.submissions import check_submit
from trilogue.actors.protocol.timing.log_clock import ClockReading, LogClock

AGAIN_MS = 20
TRIES = 3
HISTORY_MESSAGES_MAX = 4
PAGE_BYTES_MAX = 400
CREDIT_BYTES_MAX = 1_000
FULL_SOCKETS = 0.05


class Serving(Process):
    """The client-facing half of a SessionActor process. The subclass provides `machine`, `log`, `connections` and `take`."""

    machine: Any
    log: Any
    connections: dict[str, Link]
    session: str
    _waiting_text: str

    def __init__(self, world: Any, name: str, limits: Limits) -> None:
        super().__init__(world, name)
        self.world: Any = world
        self.limits = limits
        self.sequencer = Sequencer(PARTITION, 1, limits)
        self.subscriptions = PartitionSubscriptions(HISTORY_MESSAGES_MAX, PAGE_BYTES_MAX, CREDIT_BYTES_MAX)
        self.time = LogClock(0, (), ClockReading(0), 0, limits)
        self.open = False
        self.clients: list[Link] = []

    def take(self) -> None:
        raise NotImplementedError

    def _plan_cut(self) -> None:
        raise NotImplementedError

    def _feed(self, event: Any) -> None:
        raise NotImplementedError

    def _end(self, why: str) -> None:
        raise NotImplementedError

    def _ask(self, then: Any, read: wire.LogRead[Any]) -> None:
        """Query the stores one at a time. Call `then` with the first value returned, or with None."""
        names = [key for key in (self.log.whole if self.log is not None else []) if key in self.connections]

        def ask_next(answer: Any = None) -> None:
            if answer is not None and answer[0] == 0:
                then(answer[1])
            elif not names:
                then(None)
            else:
                name = names.pop(0)
                if name in self.connections:
                    self.connections[name].request(self, read, then=ask_next)
                else:
                    ask_next()

        self.world.at(0, self, ask_next)

    # ------------------------------------------------------------------ clients

    def accept(self, link: Link) -> None:
        """Accept a client's connection."""
        if not link.is_closed(self):
            self.clients.append(link)
            self._greet(link)

    def _greet(self, link: Link) -> None:
        if self.open and not self._waiting_text:
            assert self.log is not None
            link.send(self, wire.Open(PARTITION, self.log.epoch, self.log.copies, self.limits.body_bytes_max))
        else:
            link.send(self, wire.Waiting(PARTITION if self.machine is not None else -1, self._waiting_text, self.open))

    def on_message(self, link: Link, message: wire.Message) -> None:
        match message:
            case wire.Stored(_, epoch, index, crc):
                self._feed(FramesStoredEvent(link.info.key, epoch, index, crc))
            case wire.NotStored(_, epoch, code, text):
                self._feed(FramesRefusedEvent(link.info.key, epoch, Code(code), text))
            case wire.Submit():
                check_submit(message)
                if self.open:
                    self._decide(SubmittedEvent(link, message, self.log_time_us()))
                    self._plan_cut()
                else:
                    link.close(self)
            case wire.Credit(number, messages, size):
                self._send_effects(self.subscriptions.handle(CreditEvent(link, number, messages, size)))
            case wire.Unsubscribe(number):
                self.subscriptions.forget(link, number)
            case wire.Request():
                self._on_request(link, message)

    def log_time_us(self) -> int:
        return self.time.now_us(self.world.boot_us())

    def _on_request(self, link: Link, request: wire.Request[Any]) -> None:
        def reply(value: Any, code: int = 0) -> None:
            link.send(self, wire.Reply(request.id, code, value))

        match request:
            case wire.Ping():
                machine = self.machine
                waiting = self._waiting_text or ("" if self.open else "opening")
                state = "spare" if machine is None else f"waiting: {waiting}" if waiting else "open"
                log = self.log
                reply(["session", self.session, PARTITION if machine is not None else -1, log.epoch if log else 0, state])
            case wire.Take():
                self.take()
                reply(None)
            case _ if not self.open:
                reply("not open", Code.UNAVAILABLE)
            case wire.History(session, after, limit):
                self._want([session], lambda heads: self._history(reply, session, after, limit, heads))
            case wire.Trim(session, before):
                self._want([session], lambda heads: self._trim(reply, session, before, heads))
            case wire.Heads(sessions):
                self._want(
                    sessions, lambda heads: reply(heads, 0) if heads is not None else reply("no store", Code.UNAVAILABLE)
                )
            case wire.Subscribe(number, sessions, messages, size):
                self._send_effects(self.subscriptions.handle(SubscribedEvent(link, number, [], messages, size)))
                self._want(
                    [session for session, _ in sessions],
                    lambda heads: self._subscribe(link, reply, SubscribedEvent(link, number, sessions, 0, 0), heads),
                )

    # ------------------------------------------------------------------ reading

    def _want(self, sessions: list[str], then: Callable[[list[int] | None], None]) -> None:
        """Call `then` with each session's last readable seq, querying a store if needed, or with None if no store responds."""
        self._decide(HeadsRequestedEvent(then, sessions))

    def _history(self, reply: Callable[..., None], session: str, after: int, limit: int, heads: list[int] | None) -> None:
        if heads is None or after >= heads[0]:
            reply(*(([None, heads[0]],) if heads is not None else ("no store answers", Code.UNAVAILABLE)))
            return
        [head] = heads

        def then(page: Any) -> None:
            reply(*(([page[0], head],) if page is not None else ("no store answers", Code.UNAVAILABLE)))

        self._ask(
            then, wire.Pages([wire.PageRange(session, after, min(limit, head - after))]).at(PARTITION, self.readable_upto())
        )

    def _trim(self, reply: Callable[..., None], session: str, before: int, heads: list[int] | None) -> None:
        if heads is None:
            reply("no store answers", Code.UNAVAILABLE)
        elif not 0 < before <= heads[0] + 1:
            reply(f"it has {heads[0]} messages", Code.INVALID_RANGE)
        else:
            self.note(TrimRecord(TRIM, session, before, self.log_time_us()), lambda: reply(before))

    def note(self, record: Unnumbered, then: Callable[[], None] = lambda: None) -> None:
        """Append the record to the log."""
        self._decide(LogRecordEvent(then, record))
        self._plan_cut()

    def _subscribe(self, link: Link, reply: Callable[..., None], options: SubscribedEvent, heads: list[int] | None) -> None:
        if heads is None or not self.subscriptions.has(link, options.subscription):
            self.subscriptions.refused(link, options.subscription)
            reply("no store answers", Code.UNAVAILABLE)
            return
        places = [(session, after, head) for (session, after, *_), head in zip(options.sessions, heads, strict=True)]
        reply([after for _, after, _ in places])
        self._send_effects(self.subscriptions.handle(options._replace(sessions=places)))

    def _send_effects(self, effects: list[Any]) -> None:
        for effect in effects:
            if isinstance(effect, EndSubscriptionEffect):
                self.world.count("serving: a subscription ended at a trim")
                over: Any = effect.source
                ended = effect.subscription, Code.TRIMMED, "it was trimmed", (effect.session, effect.first_available)
                over.send(self, wire.Ended(*ended))
            elif isinstance(effect, Deliver):
                link: Any = effect.source
                link.send(self, wire.Deliver(effect.subscriptions, effect.batch))
                if self.world.rng.random() < FULL_SOCKETS:
                    self.subscriptions.handle(subscriptions.SourceBlockedEvent(link))
                    self.world.at(self.world.rng.randrange(1, 50), self, self._free, link)
            else:
                self._read_page(effect)

    def _free(self, link: Any) -> None:
        if not link.is_closed(self):
            self._send_effects(self.subscriptions.handle(subscriptions.SourceUnblockedEvent(link)))

    def _read_page(self, order: ReadPage) -> None:
        """Read a page for subscriptions. Retry while no store responds and a subscriber still needs the page."""
        session, after = order.session, order.after
        if not self.open:
            return
        if not self.subscriptions.awaits(session, after):
            self.subscriptions.handle(subscriptions.PageReadEvent(session, after, None, after))
            return

        def then(page: Any) -> None:
            if page is None:
                self.world.at(AGAIN_MS, self, self._read_page, order)
                return
            [page] = page
            if isinstance(page, int):
                self._send_effects(self.subscriptions.handle(subscriptions.PageTrimmedEvent(session, after, page)))
                return
            self._want([session], partial(ended, page))

        def ended(batch: Any, heads: list[int] | None) -> None:
            if heads is None:
                self.world.at(AGAIN_MS, self, self._read_page, order)
            else:
                self._send_effects(self.subscriptions.handle(subscriptions.PageReadEvent(session, after, batch, heads[0])))

        self._ask(
            then,
            wire.Pages([wire.PageRange(session, after, order.messages, order.size_bytes)]).at(PARTITION, self.readable_upto()),
        )

    def readable_upto(self) -> int:
        """The last frame that may be read from stores on behalf of a reader."""
        assert self.log is not None
        return int(self.log.committed)

    def _decide(self, event: Any) -> None:
        """Pass an event to the sequencer, and track the effect on its cached session states."""
        states = self.sequencer._states
        hot, parked = set(states.hot), self.sequencer.parked_bytes
        effects = self.sequencer.handle(event)
        gone = hot - set(states.hot)
        self.world.count("states: a session was evicted", len(gone))
        if self.sequencer.parked_bytes > parked:
            self.world.count("states: a run waits for a look-up")
        self._run(effects)

    def _look_up(self, order: LookupEffect, tries: int = 1) -> None:
        """Query a store for uncached session states. After several attempts, report failure to the sequencer."""

        def then(answer: Any) -> None:
            if answer is None and tries == TRIES:
                self.world.count("states: no store responded")
                self._decide(LookupResultEvent(order.asked, None, self.log_time_us()))
            elif answer is None:
                self.world.at(AGAIN_MS, self, self._look_up, order, tries + 1)
            else:
                self._on_states(order, answer)

        self._ask(then, wire.States(order.asked).at(PARTITION, order.upto))

    def _on_states(self, order: LookupEffect, answer: Any) -> None:
        _, covered, states, _ = answer
        if covered > self.log.committed:
            self._end("a store has committed more: another writer took this partition over")
            return
        states = [
            StoredSessionState(*state[:3], {key: KnownKey(*known) for key, known in state[3].items()}, state[4])
            for state in states
        ]
        self.world.count("states: loaded" if all(one.whole for one in states) else "states: loaded for the requested senders")
        asked, rest = order.asked[: len(states)], order.asked[len(states) :]
        self._decide(LookupResultEvent(asked, states, self.log_time_us()))
        if rest and self.alive:
            self.world.count("states: loaded in parts")
            self._look_up(LookupEffect(order.upto, rest))
        self._plan_cut()

    def _run(self, effects: list[Any]) -> None:
        assert self.log is not None
        for effect in effects:
            match effect:
                case AnsweredEffect(source, number, _, seqs, notes):
                    self._answer(source, wire.Acked(number, self.log.epoch, self.log.copies, 1, seqs, notes))
                case ReadableEffect(messages):
                    for batch in batches_by_session(messages, self.subscriptions.sessions):
                        self._send_effects(self.subscriptions.handle(subscriptions.CommittedEvent(batch)))
                case PostponedEffect(source, number, code, text, last_n):
                    self._answer(source, wire.Refused(number, self.log.epoch, code, text, last_n))
                case RecallEffect(retry):
                    self._recall(retry)
                case LookupEffect():
                    self._look_up(effect)
                case HeadsLoadedEffect(waiter, heads):
                    waiter(heads)
                case RecordCommittedEffect(waiter):
                    waiter()

    def _answer(self, source: Any, message: wire.Message) -> None:
        source.send(self, message)

    def _recall(self, retry: Retry) -> None:
        assert self.log is not None

        def then(page: Any) -> None:
            records = None if page is None else [unpack_record(item) for item in page[0]]
            self._decide(RecalledEvent(retry, records))
            self._plan_cut()

        self._ask(
            then,
            wire.Recalls([(retry.session, retry.sender_id, retry.first_n, retry.last_n)]).at(PARTITION, self.log.committed),
        )
