"""What a commit holds for long calls: the signals that wait for them, and the wait of a suspended call. Pure.

- A *signal* is a named value for one call. A *stop* is a signal without a name. An amendment appends it to the commit.
- The commit that records a signal in the call's journal removes it. A stop stays until its call ends. Any other signal stays
  until it is reported (``bookkeeping.session_lists``), with its seq negated if a wait has refused its value.
- The token of a signal that a wait has got or refused joins the commit's *taken* tokens, so that a repeat adds nothing.
- A *suspended* call has no task. It runs again at its due time, or once it has a signal that it has not seen.
- *Unverified suspensions.* A call whose suspension is not *verified* may have been woken or cancelled before it. So it runs
  again once.
- *Questions.* A name stands for one *question*: one wait may use it, and one signal answers it. Only the names of a
  `signal_queue` may be repeated, and all names in a call whose origin lacks the mark `asks_once`.

A claim also lists the steps of its call that fail, and are retried under their own policies:

- A step is *failing* from its first failed run until it ends. Only a claim lists such steps, because only the claim's worker
  counts their attempts.
- An operator ends their delays with an amendment that counts one more request. The call continues on top of that commit.
"""

from collections.abc import Collection, Hashable, Mapping, Sequence
from hashlib import blake2b
from typing import Any, Final, NamedTuple

SIGNALS_MAX: Final = 256  # For one actor.
SIGNALS_BYTES_MAX: Final = 128 << 10
TAKEN_TOKENS_MAX: Final = 64
LISTED_NAMES_MAX: Final = 32
TOKEN_BYTES: Final = 8
REQUEST_KIND: Final = 1  # These three kinds of journal entries show which questions are answered.
WOKEN_KIND: Final = 17
RENAMED_KIND: Final = 71
STOP: Final = ""
PASSING_ON: Final = "passing on"
"""What `Taken` has for a stop while its call stores the stops of the calls that it has awaited."""

type Taken = Mapping[bytes, str]
"""{token: why the call has refused the signal, or ""}, oldest first."""
type Timeouts = Mapping[tuple[int, str], Collection[bytes]]
"""{(seq, name) of a wait that has timed out: the tokens of the signals that its call knew of at that time}."""
REPORTS_APART_S: Final = 5.0
"""A claim's list may be this much out of date."""


class CallSignal(NamedTuple):
    """A signal for call `seq`. Its `value` is in the value codec, or else JSON text."""

    seq: int
    name: str
    token: bytes
    value: bytes | str = b""

    @property
    def size_bytes(self) -> int:
        return len(self.name.encode()) + len(self.value if isinstance(self.value, bytes) else self.value.encode())


class Unreceived(NamedTuple):
    """A signal that call `seq` has not got. The order of the fields is the stored format."""

    seq: int
    name: str
    value: bytes | str
    refusal: str  # Why a wait has refused the value, or "" if the call has ended without the signal.
    is_settled: bool = False  # If true, this withdraws the earlier reports with its seq, its name and its kind of reason.

    @property
    def reason(self) -> str:
        return f"its value does not fit: {self.refusal}" if self.refusal else "the call has ended without a wait for it"


class Suspension(NamedTuple):
    """What a suspended call waits for. Each list has at most `LISTED_NAMES_MAX` names."""

    since_us: int
    due_us: int  # The end of its first sleep or timeout, or 0 if it has none.
    seen: int  # How many of the commit's signals for this call it has seen.
    sleeps: Sequence[str]
    receives: Sequence[str]

    @property
    def is_verified(self) -> bool:
        """Whether the call is known to have had nothing to do (*unverified suspensions*)."""
        return not isinstance(self, UnverifiedSuspension)


class UnverifiedSuspension(Suspension):
    """A suspension that is stored without the mark of its verification."""

    __slots__ = ()


def token_of(call: Hashable, name: str, key: str) -> bytes:
    """Return the token that all repetitions of a signal share. `call` is a seq, or the origin of a chain."""
    return blake2b(repr((call, name, key)).encode(), digest_size=TOKEN_BYTES).digest()


def asks_once(origin: Sequence[object] | None) -> bool:
    """Return whether a call's names stand for questions, given the `RequestOrigin` of its first request, if it has one."""
    return origin is None or any(mark is True for mark in origin[4:5])  # A stored origin may have None or a checksum there.


def stop_of(seq: int) -> CallSignal:
    return CallSignal(seq, STOP, token_of(seq, STOP, ""))


def remaining(signals: Sequence[CallSignal], cursor: int, taken: Taken) -> Sequence[CallSignal]:
    """Return the signals that a commit with this cursor and these taken tokens keeps."""
    kept = []
    for one in signals:
        if one.seq > cursor if one.name == STOP else one.token not in taken:
            kept.append(one)
        elif one.name != STOP and taken[one.token]:
            kept.append(one._replace(seq=-one.seq))
    return kept or ()


def unreceived_among(signals: Sequence[CallSignal], cursor: int, taken: Taken) -> list[Unreceived]:
    """Return those signals of a commit with this cursor and these taken tokens that must be reported."""
    return [
        Unreceived(abs(seq), name, value, (taken.get(token) or "it has another type") if seq < 0 else "")
        for seq, name, token, value in signals
        if seq <= cursor and name != STOP
    ]


def with_taken(earlier: Taken, new: Taken, *, has_ended: bool) -> Taken:
    """Return the newest taken tokens. The reasons for refusals are kept only until the call `has_ended`."""
    newest = [*{**earlier, **new}.items()][-TAKEN_TOKENS_MAX:]
    return {token: "" if has_ended and token in earlier else refusal for token, refusal in newest}


class FailingStep(NamedTuple):
    name: str
    attempts: int  # The number of failed runs.
    error_type: str
    message: str
    since_us: int  # When the first run failed.
    due_us: int  # When the next run begins.
    took_us: int

    @property
    def error(self) -> str:
        return f"{self.error_type}: {self.message}" if self.message else self.error_type


class FailingSteps(NamedTuple):
    steps: Sequence[FailingStep]
    more: int = 0
    requests: int = 0  # How often an operator has ended their delays.

    def retried(self, now_us: int) -> FailingSteps:
        steps = [one._replace(due_us=min(one.due_us, now_us)) for one in self.steps]
        return FailingSteps(steps, self.more, self.requests + 1)


def failing_steps_of(stored: Sequence[Any]) -> FailingSteps:
    """Decode a `Claim.failing`, ignoring fields from later versions."""
    steps, *counts = stored[: len(FailingSteps._fields)] or [()]
    return FailingSteps([FailingStep(*one[: len(FailingStep._fields)]) for one in steps], *counts)
