"""The large values (``calls.large_values``) that one handler call receives and produces. Pure.

- What fits into its commit stays there. Arguments that no commit could hold are *detached* at once: a reference replaces them.
- *Making room.* If an event would overfill its commit, the largest results and calls are detached until the rest fits. If that
  is not enough, the state moves to its change log.
- A value is written before the commit that has its reference. The value of a call that never leaves is not written.
"""

from collections import Counter
from collections.abc import Mapping, Sequence
from functools import partial
from operator import itemgetter
from typing import Final, NamedTuple

from trilogue.actors.protocol.errors import UsageError
from trilogue.actors.protocol.format.headers import Content, HeadedBody, body_in
from trilogue.commits.calls import large_values
from trilogue.commits.calls.call_messages import Arguments, CallMessage, pack_call, unpack_call
from trilogue.commits.calls.continuations import CONTINUED, continuing, without_continuation
from trilogue.commits.calls.large_values import DetachedArguments, LargeValue, ValueRef, ref_of_body, ref_of_outcome
from trilogue.values.large.size_bounds import arguments_too_large, result_too_large
from trilogue.values.value_format import VALUE_BYTES_MAX

DETACHED_BYTES_MIN: Final = 256  # A reference would save too little of a smaller value.
REFERENCE_MARK: Final = large_values.LARGE_ARGUMENTS.encode()  # A body without these bytes has no reference.

Send = tuple[str, Content]


class ValueWrite(NamedTuple):
    """A value that belongs to `actor`: the outcome of its call `seq`, or the arguments of a new call if `seq` is 0."""

    actor: str
    value: LargeValue
    seq: int = 0


def check_arguments(session: str, method: str, arguments: Arguments) -> None:
    if (size_bytes := sum(map(len, arguments.values()))) > VALUE_BYTES_MAX:
        raise arguments_too_large(session, method, size_bytes)


class CallValues:
    def __init__(self, session: str) -> None:
        self.loaded: Arguments | None = None  # Those to which the first event refers, until they are decoded.
        self.argument_names: Sequence[str] = ()  # Those that were in `loaded`.
        self.logs_state = False  # True if the state must move to its change log to make room.
        self._session = session
        self._unwritten: dict[ValueRef, LargeValue] = {}  # Calls with equal arguments share one copy.
        self._uses = Counter[ValueRef]()

    def whole(self, call: CallMessage) -> CallMessage:
        """Return the first event's call with its arguments, once. Raises `UsageError` if they are not stored."""
        arguments, self.loaded = self.loaded, None
        if arguments is None:
            text = f"the large arguments of this call of {call.method} are not stored for {self._session!r}"
            raise UsageError(f"{text}: they were deleted, or the message was copied without them. Make the call again")
        self.argument_names = [*arguments]
        return call._replace(arguments=arguments)

    # ------------------------------------------------------------------ detaching

    def detached(self, session: str, method: str, arguments: Arguments) -> Arguments:
        """Return a reference to the arguments. Raises `MessageTooLarge`."""
        check_arguments(session, method, arguments)
        reference = DetachedArguments(self._detach_arguments(arguments))
        reference.whole = arguments
        return reference

    def detached_send(self, send: Send) -> Send:
        """Return the send with a reference to its arguments, or unchanged if it is no call. Raises `MessageTooLarge`."""
        session, content = send
        call = unpack_call(body_in(content))
        if call is None or not all(type(one) is bytes for one in call.arguments.values()):
            return send
        if sum(map(len, call.arguments.values())) < DETACHED_BYTES_MIN:
            return send
        check_arguments(session, call.method, call.arguments)
        detached = call._replace(arguments=self._detach_arguments(without_continuation(call).arguments))
        continued = call.arguments.get(CONTINUED)
        body = pack_call(*(continuing(detached, continued) if isinstance(continued, bytes) else detached))
        return session, HeadedBody(body, content.headers) if isinstance(content, HeadedBody) else body

    def make_room(self, excess_bytes: int, results: dict[int, bytes], *sends: list[Send]) -> int:
        """Detach values in place, as far as possible, and return how many bytes that saves. Raises `MessageTooLarge`."""
        found = [(len(outcome), partial(self._detach_result, results, seq)) for seq, outcome in results.items()]
        for some in sends:
            found += [(len(content), partial(self._detach_at, some, at)) for at, (_, content) in enumerate(some)]
        saved_bytes = 0
        for size_bytes, detach in sorted(found, key=itemgetter(0), reverse=True):
            if saved_bytes >= excess_bytes or size_bytes < DETACHED_BYTES_MIN:
                break
            saved_bytes += size_bytes - detach()
        return saved_bytes

    def _detach_result(self, results: dict[int, bytes], seq: int) -> int:
        if len(results[seq]) > VALUE_BYTES_MAX:
            raise result_too_large(self._session, seq, len(results[seq]))
        results[seq], value = large_values.detach_outcome(results[seq])
        self._add(value)
        return len(results[seq])

    def _detach_at(self, sends: list[Send], at: int) -> int:
        _, content = sends[at] = self.detached_send(sends[at])
        return len(content)

    def _detach_arguments(self, arguments: Arguments) -> Arguments:
        reference, value = large_values.detach_arguments(arguments)
        self._add(value)
        return reference

    def _add(self, value: LargeValue) -> None:
        self._unwritten.setdefault(value.ref, value)
        self._uses[value.ref] += 1

    # ------------------------------------------------------------------ writing

    def discard(self, reference: Arguments) -> None:
        packed = reference[large_values.LARGE_ARGUMENTS]
        assert isinstance(packed, bytes)
        self._take(large_values.unpack_ref(packed))

    def take_writes(self, results: Mapping[int, bytes], sends: Sequence[Send]) -> tuple[ValueWrite, ...]:
        """Return what must be written before a commit with these results and sends."""
        refs = [(self._session, ref_of_outcome(outcome), seq) for seq, outcome in results.items()]
        refs += [(session, ref_of_body(body_in(content)), 0) for session, content in sends]
        return tuple(ValueWrite(actor, self._take(ref), seq) for actor, ref, seq in refs if ref in self._unwritten)

    def _take(self, ref: ValueRef) -> LargeValue:
        self._uses[ref] -= 1
        if self._uses[ref]:
            return self._unwritten[ref]
        del self._uses[ref]
        return self._unwritten.pop(ref)
