"""Finds the key and the seed of a call's current event, under the rules of ``handlers.keys``."""

from typing import TYPE_CHECKING

from trilogue.actors.protocol.format.setbacks import NO_SETBACKS, Setbacks
from trilogue.actors.protocol.ids import is_imported_id
from trilogue.commits.calls.call_messages import Arguments, CallMessage, cause_of_call, setting_of_timer
from trilogue.commits.calls.continuations import Continuation
from trilogue.durable.handlers.call_start import CallStart
from trilogue.durable.handlers.event import Event, EventWithHeaders
from trilogue.durable.handlers.keys import SendCauses, call_key, position_of
from trilogue.durable.workers.calls.commit_draft import CommitDraft

if TYPE_CHECKING:
    from trilogue.durable.workers.calls.event_requests import EventRequests


class EventKeys(CommitDraft):
    """The keys' part of `CallServices`, which sets the attributes. `RunningCall` documents the public ones."""

    __slots__ = ("_cause_user", "_is_use_new", "_requests", "_send_causes", "message", "origin", "own_sender", "start")

    _cause_user: Event | None  # The last event whose method has used its cause.
    _is_use_new: bool  # True until the journal has been told of that use.
    _requests: EventRequests | None
    _send_causes: SendCauses | None
    message: CallMessage | None
    origin: Continuation | None
    own_sender: str
    start: CallStart

    def key_parts(self) -> tuple[int, int, int]:
        """Return the current event's stamp, cause and salt. It keeps those of its first request."""
        start = self.start
        if self._requests is not None and self._requests.attempt.journal.requested:
            return start.stamp_us, start.cause, start.salt
        event, origin, setbacks, moved = self.event, self.origin, self.host.setbacks, self._effect.commit.moved
        salt = self.host.salt
        if moved is not None and 0 < (event if origin is None else origin).seq <= moved.upto:
            setbacks, salt = Setbacks.of(moved.setbacks), moved.setbacks[2] if len(moved.setbacks) > 2 else 0
        stamp_us = cause = 0
        if origin is not None:
            stamp_us, cause = max(0, origin.stamp_or_cause), max(0, -origin.stamp_or_cause)
        elif not event.timer:
            headers = event.packed_headers if type(event) is EventWithHeaders else b""
            if self.message is not None and (self.message.cause or headers) and not start.cause:
                cause = cause_of_call(self.message, self.sender_id, headers)
        elif self.runner is not None:  # A plain handler's timer is never due in the past, so its time is as good as a stamp.
            stamp_us, cause, _ = setting_of_timer(event.body)
        if setbacks == NO_SETBACKS:
            stamp_us = 0
        elif not (origin or event).timer:
            stamp_us = setbacks.stamp_of(event.at_us, is_imported=is_imported_id(self.sender_id))
        cause = start.cause or cause
        return start.stamp_us or stamp_us, cause, 0 if cause else start.salt or salt

    def key(self) -> str:
        """See `RunningCall`."""
        self._use_cause()
        stamp_us, cause, _ = self.key_parts()
        return self._key(stamp_us, cause)

    def position_key(self) -> str:
        """See `RunningCall`."""
        stamp_us, _, _ = self.key_parts()
        return self._key(stamp_us, 0)

    def seed(self, *, is_drawn_from: bool = False) -> str:
        """See `RunningCall`."""
        if is_drawn_from:
            self._use_cause()
        stamp_us, cause, salt = self.key_parts()
        key = self._key(stamp_us, cause)
        return key if cause else f"{key} {self.event.at_us}+{salt}" if salt else f"{key} {self.event.at_us}"

    def cause_of_send(self, kind: int, session: str, method: str, arguments: Arguments) -> int:
        """See `RunningCall`."""
        if self._send_causes is None or self._send_causes.event is not self.event:
            self._send_causes = SendCauses(self.event, self.seed())
        return self._send_causes.next(kind, session, method, arguments)

    def _key(self, stamp_us: int, cause: int) -> str:
        place = f"c{cause:016x}" if cause else position_of(self.origin or self.event, stamp_us)
        return call_key(self.own_sender, place, self.start.afresh_us)

    def _use_cause(self) -> None:
        """Note that the method gets a value that may derive from its cause (`CallStart.stored`). Any thread may call this."""
        if self._cause_user is self.event or self.start.has_used_cause:
            return
        self._cause_user, self._is_use_new = self.event, True
        attempt = None if self._requests is None else self._requests.attempt
        if self.start.cause and attempt is not None and not attempt.is_straight and attempt.premises.unreached:
            self.start = self.start._replace(cause=0)  # A worker that knows no causes has come here first.

    def _record_use(self) -> None:
        self._is_use_new = False
        if self._requests is not None and (self.start.cause or self._requests.attempt.journal.requested):
            self._requests.record_start()
