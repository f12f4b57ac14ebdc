"""The events and effects of a ``sequencer``, and the check of submitted runs."""

from __future__ import annotations

from collections.abc import Hashable
from typing import Any, NamedTuple

from trilogue.actors.protocol.errors import InvalidKey, ProtocolError
from trilogue.actors.protocol.ids import check_key
from trilogue.actors.protocol.keys import KnownKey
from trilogue.actors.protocol.limits import Limits
from trilogue.actors.protocol.messages import NO_PROPERTIES, Numbered, Properties, Run, Unnumbered
from trilogue.actors.protocol.relays import Relay, Relayed

Source = Hashable
"""Where a submission came from, and its answer goes: a connection in production."""


class Submitted(NamedTuple):
    """Submitted runs: [session, sender_id, first_n, [sent_at_us …], [body …]], and a sixth item [key or None …] if any has a
    key. `check_runs` has checked their shape."""

    source: Source
    runs: list[list[Any]]
    now_us: int


class GivenUp(NamedTuple):
    """Numbers whose messages were given up: [session, sender_id, n]."""

    source: Source
    numbers: list[list[Any]]
    now_us: int


class FrameCommitted(NamedTuple):
    """The frame that `cut_frame` made for this index, and all before it, are on every store."""

    upto: int


class Recalled(NamedTuple):
    """The log's records of a retry's numbers, in the order of n; None if no store answers."""

    retry: Retry
    records: list[Numbered] | None


class Wanted(NamedTuple):
    """`waiter` needs the last readable seq of each of these sessions; answered by `Loaded`."""

    waiter: Any
    sessions: list[str]


class Told(NamedTuple):
    """A store's answer about a session: its last seq, and its senders' last numbers. `whole`: these are all its senders, not
    only those that were asked for. `keys` and `keys_whole` say the same of idempotency keys."""

    last_seq: int
    last_n: dict[str, int]
    whole: bool
    keys: dict[str, KnownKey] = {}  # noqa: RUF012  # never changed
    keys_whole: bool = False
    properties: Properties = NO_PROPERTIES


class Question(NamedTuple):
    """Asks a store for a session's state, with these senders and keys."""

    session: str
    senders: list[str]
    keys: list[str]


class LookedUp(NamedTuple):
    """A store's answers to the first questions of a `LookUp`, one for each session; None: no store answers."""

    asked: list[Question]
    told: list[Told] | None
    now_us: int


class Refusal(NamedTuple):
    """Nothing of this run was stored."""

    session: str
    sender_id: str
    first_n: int
    messages: int
    code: int
    text: str
    expected_n: int


class Acked(NamedTuple):
    """Runs that are stored: [session, sender_id, first_n, count, first_seq, duplicate] (first_seq 0: a skip).

    `duplicate` is false, true for a number that was stored before, or `REPEATED_KEY`.
    """

    source: Source
    acks: list[tuple[str, str, int, int, int, int]]


class Refused(NamedTuple):
    """Runs of which nothing was stored."""

    source: Source
    refusals: list[Refusal]


class Recall(NamedTuple):
    """Read the log's records of the retry's numbers; answered by `Recalled`. All numbers before it are committed."""

    retry: Retry


class Readable(NamedTuple):
    """Runs that readers may see from now on, in seq order within each session."""

    runs: list[Run]


class LookUp(NamedTuple):
    """Ask a store that has the log up to `upto` for the states of these sessions. Submissions to them wait until `LookedUp` has
    come for each."""

    upto: int
    asked: list[Question]


class Loaded(NamedTuple):
    """The last readable seq of each session that `waiter` has asked for; None: no store answers."""

    waiter: Any
    heads: list[int] | None


class Retry(NamedTuple):
    """A run that was submitted before."""

    source: Source
    session: str
    sender_id: str
    first_n: int
    bodies: list[bytes] | list[None]  # None: the sender gives the number up

    @property
    def last_n(self) -> int:
        """The last of its numbers."""
        return self.first_n + len(self.bodies) - 1


class Noted(NamedTuple):
    """Log a record that takes no number; answered by `Done`."""

    waiter: Any
    record: Unnumbered


class Done(NamedTuple):
    """The record that `waiter` wanted to log is committed."""

    waiter: Any


class Decided(NamedTuple):
    """The answer to a relay. A duplicate has still to be `compared`."""

    source: Any
    relay: Relay
    answer: Relayed


class Changed(NamedTuple):
    """A new revision of the session is committed."""

    session: str


Event = Noted | Submitted | GivenUp | FrameCommitted | Recalled | Wanted | LookedUp
Effect = Done | Acked | Refused | Recall | Readable | LookUp | Loaded | Decided | Changed

_BYTES, _INTS = {bytes}, {int}


def check_runs(runs: list[Any], limits: Limits) -> bool:
    """Check the shape of submitted runs, but not their names. Returns whether any has keys. Raises `ProtocolError`."""
    run_messages_max, keyed = limits.run_messages_max, False
    for run in runs:
        if type(run) is list and len(run) in (5, 6):
            session, sender_id, first_n, sent_at_us, bodies = run if len(run) == 5 else run[:5]
            if (
                type(session) is str and type(sender_id) is str and type(first_n) is int and first_n > 0
                and type(sent_at_us) is list and type(bodies) is list and 0 < len(bodies) == len(sent_at_us) <= run_messages_max
                and (
                    type(bodies[0]) is bytes and type(sent_at_us[0]) is int if len(bodies) == 1  # a third of the sets' time
                    else {*map(type, bodies)} == _BYTES and {*map(type, sent_at_us)} == _INTS
                )
            ):  # fmt: skip
                if len(run) == 5:
                    continue
                keyed = True
                if type(run[5]) is list and len(run[5]) == len(bodies) <= limits.keyed_run_messages_max:
                    _check_keys(run[5])
                    continue
        raise ProtocolError("a submitted run has an unknown shape")
    return keyed


def _check_keys(keys: list[Any]) -> None:
    try:
        for key in keys:
            if key is not None:
                check_key(key)
    except InvalidKey as error:
        raise ProtocolError(str(error)) from None
