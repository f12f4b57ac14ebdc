"""Keeps a new schedule from replacing or repeating another. Workers apply this, and clients check it first. Pure.

- A method has at most one repeating schedule without a name. Only the same schedule may be set again.
- An actor remembers the last run of each named schedule with `at`. Setting that schedule again does not run it again.
- That memory is bounded. If a schedule's time is so early that its run may have been dropped, it is refused.
"""

from collections.abc import Callable, Mapping, Sequence
from operator import eq
from typing import Final

from trilogue.actors.protocol.errors import UsageError
from trilogue.commits.calls import call_messages
from trilogue.commits.calls.call_messages import SEND, CallMessage

RUNS_MAX: Final = 128
_DROPPED: Final = 0

type PastRuns = Mapping[int, Sequence[int]]
"""{digest of the timer's name: [at_us, digest of the arguments]}. `_DROPPED` has the latest `at_us` that was dropped."""
type SameArguments = Callable[[CallMessage, CallMessage], bool]


def is_same_schedule(old: CallMessage, new: CallMessage, have_same_arguments: SameArguments) -> bool:
    """Return whether two SCHEDULE messages of one method have the same times and arguments. Only one may merge."""
    # The detail of a schedule that merges ends after its times.
    has_same_times = old.detail is not None and all(map(eq, old.detail, new.detail))
    return has_same_times and (old.arguments == new.arguments or have_same_arguments(old, new))


def replacing_error(session: str, method: str) -> UsageError:
    return UsageError(
        f"the method {method} of {session!r} already has another repeating schedule without a name. To keep both, pass name=… "
        "for the new one. To replace the old one, call unschedule() first"
    )


def with_run(runs: PastRuns, timer: str, due_us: int, body: bytes) -> PastRuns:
    """Return the runs after this timer's event has ended."""
    if ":" not in timer or "\t" in timer or timer.startswith("!"):
        return runs
    if (call := call_messages.unpack_call(body)) is None or call.kind != SEND or call_messages.party_of_timer(body) is None:
        return runs
    setting = call_messages.setting_of_timer(body)
    if not (at_us := setting.time_us if setting.cause else due_us) or type(at_us) is not int:
        return runs
    kept = {**runs, call_messages.cause_of(timer): [at_us, _digest_of(call)]}
    dropped_us, *_ = kept.pop(_DROPPED, [0])
    if len(kept) > RUNS_MAX:
        dropped_us = max(dropped_us, kept.pop(min(kept, key=lambda name: kept[name][0]))[0])
    return {**kept, _DROPPED: [dropped_us]} if dropped_us else kept


def has_run(runs: PastRuns, timer: str, call: CallMessage, at_us: int) -> bool:
    """Return whether the timer has run with this time and these arguments. Raises `UsageError` if that is forgotten."""
    if (run := runs.get(call_messages.cause_of(timer))) is not None:
        return [*run] == [at_us, _digest_of(call)]
    if at_us <= runs.get(_DROPPED, [0])[0]:
        raise UsageError(
            f"this schedule of {call.method} lies in the past, and may have run already: an actor remembers only its last "
            f"{RUNS_MAX} named schedules. To run it now, pass after=0 instead of at="
        )
    return False


def _digest_of(call: CallMessage) -> int:
    return int.from_bytes(call_messages.digest_of_arguments(call.arguments))
