"""What a call's next commit will contain, and whether that fits into a commit (``handler_call``)."""

from collections.abc import Sequence

from trilogue.actors.protocol.errors import MessageTooLarge
from trilogue.actors.protocol.format.headers import Content
from trilogue.actors.protocol.ids import is_imported_id
from trilogue.client.calls import tracer
from trilogue.commits.state_log import INLINE_BYTES_MAX, commit_bytes_of
from trilogue.durable.handlers.context import SEND_OVERHEAD_BYTES
from trilogue.durable.handlers.event import Event
from trilogue.durable.handlers.running_call import MethodRunner
from trilogue.durable.handlers.timer_table import TimerTable
from trilogue.durable.replay.call_values import CallValues
from trilogue.durable.replay.children.issuing import bytes_of_send
from trilogue.durable.states import long_fields
from trilogue.durable.workers.calls.worker_services import Host
from trilogue.durable.workers.rules.effects import CallHandlerEffect
from trilogue.values.collections.references import SplitState, State, root_of
from trilogue.values.value_format import VALUE_BYTES_MAX, over_limit_text

_ADVICE_ON_SIZE = "declare the fields that grow as DurableList or DurableDict"


class CommitDraft:
    """The state, timers, sends and results of a call's events. `RunningCall` documents the public attributes."""

    # Without slots, CPython gives each object with this many attributes a dictionary of its own, which slows every call.
    __slots__ = (
        "_done_forgets",
        "_done_sends",
        "_done_state",
        "_effect",
        "_values",
        "cursor",
        "event",
        "forgets",
        "handled",
        "host",
        "limits",
        "results",
        "runner",
        "sender_id",
        "sends",
        "sends_bytes",
        "session",
        "timers",
    )

    event: Event

    def __init__(self, effect: CallHandlerEffect, host: Host) -> None:
        commit = effect.commit
        self._effect = effect
        self.handled = handled = effect.handled
        self.host = host
        self.limits = host.limits
        self.session = handled.session
        self.runner: MethodRunner | None = handled.handler.runner
        self.cursor = commit.cursor
        self.sender_id = ""
        self.timers = TimerTable(commit.timers, host.limits)
        self.forgets = False
        self.sends: list[tuple[str, Content]] = []
        self.results: dict[int, bytes] = {}
        self.sends_bytes = 0
        self._values: CallValues | None = None
        # What the finished events have produced.
        self._done_state: State = commit.state if effect.state is None else effect.state
        self._done_sends: list[tuple[str, Content]] = []  # Also has the awaited calls of the current event.
        self._done_forgets = False

    @property
    def committed_state(self) -> State:
        """The serialized state before the current event."""
        return self._done_state

    def large_values(self) -> CallValues:
        if self._values is None:
            self._values = CallValues(self.session)
        return self._values

    def _finish_event(self, state: State) -> bool:
        """Add the current event to the next commit, and return whether that commit should take no further event."""
        timers = self.timers
        try:
            is_full = self.check_size(state, self.sends_bytes + (timers.commit_bytes if timers.is_used else 0))
        except MessageTooLarge:
            is_full = None
        if is_full is None:  # Outside of the handler above, a further error does not quote the first.
            self.make_room(state)
        self.cursor = self.event.seq or self.cursor
        self._done_state = state
        self._done_forgets = self.forgets
        if self.sends:
            if self.runner is None or not is_imported_id(self.sender_id):  # ``rules.pending_events``
                self._leave(self.sends)
            self.sends = []
        if timers.is_used:
            timers.finish_event()
        return (is_full and self.sends_bytes > 0) or self.forgets or self._values is not None

    def _leave(self, sends: Sequence[tuple[str, Content]]) -> None:
        self._done_sends += sends
        if tracer.spans is not None:
            tracer.spans.sent(sends)

    def check_size(self, state: State, other_bytes: int) -> bool:
        """Return whether a commit with this state would be half full. Raises `MessageTooLarge`."""
        limits = self.limits
        if type(state) is not bytes or 2 * (state_bytes := len(state)) > limits.commit_bytes_max:
            state_bytes = commit_bytes_of(state, limits)
            if 2 * len(state if isinstance(state, bytes) else state.root) > limits.commit_bytes_max:
                self._check_plain_fields(state)
        size = state_bytes + other_bytes
        sends = len(self._done_sends) + len(self.sends) if self._done_sends or self.sends else 0
        is_full = 2 * size > limits.commit_bytes_max or 2 * sends > limits.commit_sends_max
        if is_full:
            self._check_room(size, sends)
        return is_full

    def plain_fields_too_large(self, size_bytes: int) -> MessageTooLarge:
        text = over_limit_text(f"the plain fields of {self.session!r}", size_bytes)
        return MessageTooLarge(f"{text}, or {_ADVICE_ON_SIZE}")

    def _check_plain_fields(self, state: State) -> None:
        """Refuse plain fields that are too large, and warn when lists or dicts have made them large."""
        size_bytes, former_bytes = len(root_of(state)), len(root_of(self._done_state))
        what, commit_bytes = f"the plain fields of {self.session!r}", self.limits.commit_bytes_max
        if size_bytes > VALUE_BYTES_MAX:
            raise self.plain_fields_too_large(size_bytes)
        if 2 * former_bytes <= commit_bytes and (fields := ", ".join(long_fields(state))):
            text = f"every call loads and saves {what}, which take {size_bytes:,} bytes, mostly in {fields}"
            self.host.warn(f"large state {self.handled.handler.pattern}", f"{text}: {_ADVICE_ON_SIZE}")

    def _check_room(self, size_bytes: int, sends: int) -> None:
        limits = self.limits
        if size_bytes > limits.commit_bytes_max and sends <= limits.commit_sends_max:
            text = f"state, timers, steps, sends and results take {size_bytes:,} bytes"
            advice = "send less with ctx.send, or pass the data to an actor's method, which takes 64 MiB"
            if sends > 1 and 2 * sum(map(bytes_of_send, self.sends)) > size_bytes:
                advice = "send less in one event, or await the calls with asyncio.gather, which sends them in turns"
            raise MessageTooLarge(f"{text}, but a commit holds {limits.commit_bytes_max:,}: {advice}")
        if sends > limits.commit_sends_max:
            text = f"{sends:,} sends exceed the limit of {limits.commit_sends_max:,} per commit"
            advice = "a timer" if self.runner is None else "a scheduled call, or await the calls with asyncio.gather"
            raise MessageTooLarge(f"{text}: send the others from {advice}")

    def make_room(self, state: State) -> None:
        """Detach results and arguments until they fit into a commit with this state. Raises `MessageTooLarge`."""
        values, limits = self.large_values(), self.limits
        state_bytes, moved_bytes = commit_bytes_of(state, limits), 0
        room_bytes = limits.commit_bytes_max - state_bytes - self.timers.commit_bytes
        self.sends_bytes -= values.make_room(self.sends_bytes - room_bytes, self.results, self._done_sends, self.sends)
        if self.sends_bytes > room_bytes and state_bytes > INLINE_BYTES_MAX:
            moved_bytes = max(0, state_bytes - commit_bytes_of(SplitState(b"", {}), limits))  # Only a manifest remains.
        self.check_size(state, self.sends_bytes + self.timers.commit_bytes - moved_bytes)
        values.logs_state = moved_bytes > 0

    def _room_bytes(self) -> int:
        used_bytes = commit_bytes_of(self._done_state, self.limits) + self.sends_bytes
        return self.limits.commit_bytes_max - used_bytes - (self.timers.commit_bytes if self.timers.is_used else 0)

    def _recount_sends(self) -> None:
        sends = (*self._done_sends, *self.sends)
        self.sends_bytes = sum(map(len, self.results.values())) if self.results else 0
        for session, content in sends:
            self.sends_bytes += len(session) + len(content) + 2 * SEND_OVERHEAD_BYTES

    def early_room(self) -> tuple[int, int]:
        used_bytes = commit_bytes_of(self._done_state, self.limits) + self.timers.commit_bytes
        used_bytes += sum(map(bytes_of_send, self._done_sends)) + sum(map(len, self.results.values()))
        return self.limits.commit_bytes_max - used_bytes, self.limits.commit_sends_max - len(self._done_sends)
