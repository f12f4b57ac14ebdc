"""The retry policy for failed events, and the message that a dead-letter session receives."""

import json
import math
from base64 import b64decode
from collections.abc import Iterable, Sequence
from dataclasses import KW_ONLY, asdict, dataclass, field
from typing import Any, Final
from zlib import crc32

from trilogue.actors.printable import text_or_base64
from trilogue.actors.protocol.errors import InvalidArguments, InvalidRange, TerminalError, UsageError
from trilogue.actors.protocol.ids import check_writable
from trilogue.actors.protocol.plain_numbers import make_fields_plain
from trilogue.commits.calls.outcomes import is_unsent

SECONDS_MAX: Final = 365 * 86_400
MISTAKE_ATTEMPTS_MAX: Final = 3
REASONS_MAX: Final = 6  # A difference shows this many.
_IS_REFUSAL: Final = "_is_refusal"
LETTER_START: Final = b'{"app": '
"""How the body of a `DeadLetter` begins."""
AWAITS_CODE: Final = "A fix or a rollback continues the call, because each worker that starts tries it again."
"""How the reason ends if an event waits for other code."""
ASKS_CHOICE: Final = "If the code is right, `trilogue handlers retry` lets the call go on with --anyway, or start with --afresh"
"""What the reason says before that if the call's recorded past does not fit its replay (``replay.premises``)."""
RETURN_A_VALUE: Final = "let the step's function return a value, and assign that in the method"
"""The advice for a step that has changed a value of its method (``replay.step_changes``)."""


class CannotContinue(UsageError):
    """This code cannot continue a call that has begun. The call is parked with its journal."""

    asks_choice = False  # Whether an operator's `Choice` can continue it too.
    is_restart = False  # If true, the attempt has only looked ahead. It does not count, and the next one begins at once.


class CannotCompensate(CannotContinue):
    """A stopped call cannot finish its compensation."""

    asks_choice = True

    def __str__(self) -> str:
        choice = "Or undo its work by hand, and let it go on with `trilogue handlers retry --anyway`"
        return f"the stopped call cannot finish its compensation, because {self.args[0]}. {choice}"


class Difference(CannotContinue):
    """A replay does not repeat its journal.

    `reason` is equal for all calls that differ in the same way. `recorded` and `present` show this call's values.
    """

    asks_choice = True
    is_rename = False  # If so, going on anyway could repeat an operation under another name, and is refused.
    added: Sequence[str] = ()  # The operations that going on anyway would run.
    remedies: Sequence[str] = ()
    acceptance: Sequence[Any] = ()  # The journal entries that accept exactly this difference.

    def __init__(self, reason: str, recorded: str, present: str) -> None:
        super().__init__(reason, recorded, present)
        self.reason = reason
        self.recorded = recorded
        self.present = present

    @classmethod
    def of_all(cls, parts: Iterable[Difference]) -> Difference:
        """Join differences, and show the first values of each reason. The joined reason depends even on those that it omits."""
        first: dict[str, Difference] = {}
        for one in parts:
            first.setdefault(one.reason, one)
        reasons, shown = [*first], [*first.values()][:REASONS_MAX]
        if omitted := reasons[REASONS_MAX:]:
            reasons[REASONS_MAX:] = [f"and {len(omitted):,} more ({crc32(ascii(omitted).encode()):08x})"]
        recorded, present = dict.fromkeys(one.recorded for one in shown), dict.fromkeys(one.present for one in shown)
        return cls("; ".join(reasons), "; ".join(recorded), "; ".join(present))

    @property
    def summary(self) -> str:
        """The difference without any advice."""
        return f"the replay differs from the journal: {self.reason}. Recorded: {self.recorded}. Now: {self.present}"

    def __str__(self) -> str:
        sentences = [self.summary]
        if self.is_rename:
            return ". ".join([*sentences, "That looks like a rename, so going on anyway is refused", *self.remedies])
        if self.added:
            sentences.append(f"Going on anyway would run {', '.join(self.added)}")
        return ". ".join([*sentences, *self.remedies, ASKS_CHOICE])


@dataclass(frozen=True, slots=True)
class RetryPolicy:
    """How often a failing event is attempted, and what happens afterwards. The default retries for about an hour, then parks.

    `attempts` includes the first one; None means no limit. The delay starts at `first_delay_s` and is multiplied by `backoff`
    after each failure, up to `max_delay_s`. Each delay is shortened by a random fraction of at most `jitter`. An attempt of an
    async handler that takes longer than `timeout_s` is cancelled and counts as failed.

    After the last attempt the session is parked. But if `dead_letter` names a session, a `DeadLetter` is sent there exactly
    once. The failing session then continues with its next event.

    Raises `InvalidRange` for a number out of bounds, and `InvalidSession` for a `dead_letter` that cannot name a session.
    """

    attempts: int | None = 40
    _: KW_ONLY
    first_delay_s: float = 1.0
    max_delay_s: float = 120.0
    backoff: float = 2.0
    jitter: float = 0.25
    timeout_s: float | None = None
    dead_letter: str | None = None

    def __post_init__(self) -> None:
        make_fields_plain(self)
        if self.attempts is not None and (type(self.attempts) is not int or self.attempts < 1):
            raise InvalidRange(f"attempts={self.attempts!r}: pass an integer of at least 1, or None for no limit")
        _check_number("first_delay_s", self.first_delay_s, 0, SECONDS_MAX)
        _check_number("max_delay_s", self.max_delay_s, 0, SECONDS_MAX)
        _check_number("backoff", self.backoff, 1, 1_000)
        _check_number("jitter", self.jitter, 0, 1)
        if self.timeout_s is not None:
            _check_number("timeout_s", self.timeout_s, 0.001, SECONDS_MAX)
        if self.dead_letter is not None:
            object.__setattr__(self, "dead_letter", check_writable(self.dead_letter))

    def delay_s(self, failures: int, chance: float = 0.0) -> float:
        """Return the delay after failure number `failures`, counted from 1. `chance` is a random number in [0, 1).

        A `first_delay_s` above `max_delay_s` is used as it is, and does not grow.
        """
        exponent = min(failures - 1, 100 / math.log(self.backoff)) if self.backoff > 1 else 0  # avoids an overflow
        longest_s = max(self.max_delay_s, self.first_delay_s)
        return min(longest_s, self.first_delay_s * math.pow(self.backoff, exponent)) * (1 - self.jitter * chance)


def _check_number(name: str, value: object, least: float, most: float) -> None:
    if isinstance(value, bool) or not isinstance(value, int | float) or not least <= value <= most:
        raise InvalidRange(f"{name}={value!r}: pass a number from {least:,} to {most:,}")


DEFAULT_RETRY: Final = RetryPolicy()


def attempts_allowed_by(error: BaseException) -> int | None:
    """Return the maximum number of attempts after this error, or None if only the retry policy limits them.

    A `UsageError` is a mistake in the handler, which waiting does not fix. The event still gets a few attempts, because the
    cause may be a value that differs each time, such as a language model's answer.
    """
    if isinstance(error, TerminalError) or (isinstance(error, BaseExceptionGroup) and error.subgroup(TerminalError)):
        return 1
    has_only_mistakes = isinstance(error, BaseExceptionGroup) and error.split(UsageError)[1] is None
    return MISTAKE_ATTEMPTS_MAX if isinstance(error, UsageError) or has_only_mistakes else None


def is_expected(error: BaseException) -> bool:
    """Return whether an error is an answer for the caller, rather than a fault that the worker should log."""
    return isinstance(error, TerminalError | InvalidArguments)


def is_refusal(error: BaseException) -> bool:
    """Return whether a method ends its call on purpose with this error. A call that it could not even make is its mistake."""
    is_invalid = isinstance(error, InvalidArguments) and not is_unsent(error)
    return attempts_allowed_by(error) == 1 or is_invalid or _IS_REFUSAL in vars(error)


def mark_as_refusal(error: BaseException, *, is_own: bool) -> None:
    """Let a library's error, which is no accident, count as a refusal. With `is_own`, it counts as the method's own."""
    vars(error)[_IS_REFUSAL] = is_own


def is_marked_as_own(error: BaseException) -> bool:
    return bool(vars(error).get(_IS_REFUSAL))


@dataclass(frozen=True, slots=True)
class DeadLetter:
    """An event that a handler gave up on: message `seq` of `session`, or its timer `timer` (then `seq` is 0).

    `error` is the last attempt's traceback. `body` is None if the event's body was too large for a commit. In that case, read
    the message from `session`. `headers` has the message's headers, unless even those were too large.
    """

    app: str
    session: str
    seq: int
    timer: str
    sender: str
    attempts: int
    error: str
    body: bytes | None
    headers: dict[str, str] = field(default_factory=dict, hash=False)

    def to_bytes(self) -> bytes:
        """Encode the dead letter as a JSON object. A body that is not UTF-8 is stored under "body_base64"."""
        fields = asdict(self)
        if not self.headers:
            del fields["headers"]
        if self.body is not None:
            shown = text_or_base64(self.body, "body_base64")
            fields |= {"body": shown.pop("text", None), **shown}
        return json.dumps(fields, ensure_ascii=False).encode()

    @classmethod
    def from_bytes(cls, encoded: bytes) -> DeadLetter:
        """Decode the body of a message in a dead-letter session. Raises `UsageError` if it is something else."""
        try:
            fields = {"headers": {}} | json.loads(encoded)
            if "body_base64" in fields:
                fields["body"] = b64decode(fields["body_base64"])
            elif fields["body"] is not None:
                fields["body"] = fields["body"].encode()
            return cls(**{name: fields[name] for name in cls.__dataclass_fields__})
        except (ValueError, TypeError, KeyError, AttributeError) as error:
            raise UsageError(f"this message is not a dead letter ({error!r}): it begins with {encoded[:40]!r}") from None
