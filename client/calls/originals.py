"""Lets a repeated call join its *original*: an earlier call of this client with the same sender, key and body.

Until the original is acked, all repeats share its message, and get its ack or its refusal. An acked original is kept only if a
caller has given up on it, and until a caller has got its response. A repeat then needs no message, and finds a result that has
arrived in between. It is kept for at most `original_kept_ms` after it was last given up, because the client does not learn when
another process frees the key.

A repeat that finds no original is sent, and the SessionActor recognizes it.
"""

import copy
import math
from collections import OrderedDict
from collections.abc import Callable, Container
from typing import Any, NamedTuple

from trilogue.actors.protocol.limits import Limits
from trilogue.actors.protocol.messages import Ack
from trilogue.actors.runtime.clocks import wall_us
from trilogue.client.outbox.bulk_posts import Waiter
from trilogue.client.outbox.partition_flow import PartitionFlow


class CallIdentity(NamedTuple):
    """What a repeat has in common with its original."""

    group: str
    session: str
    sender: str | None
    key: str
    body: bytes


class OriginalCall:
    """A call with a key. The outbox uses it as the message's `Waiter`."""

    __slots__ = (
        "_originals",
        "ack",
        "flow",
        "identity",
        "keeps_outcome",
        "kept_us",
        "outcome",
        "requested_s",
        "ticket",
        "waits",
    )

    def __init__(self, originals: Originals, identity: CallIdentity, keeps_outcome: bool) -> None:
        self._originals = originals
        self.identity = identity
        self.keeps_outcome = keeps_outcome
        self.waits: dict[Waiter, bool] = {}  # {a caller that waits for the ack: whether it has joined}
        self.flow: PartitionFlow | None = None  # Set while the message is in the outbox.
        self.ticket = 0
        self.ack: Ack | None = None
        self.outcome = b""
        self.requested_s = -math.inf  # When the SessionActor was last asked for the result, in event loop time.
        self.kept_us = 0

    def done(self) -> bool:
        """Return whether the message was acked or refused."""
        return self.flow is None

    def set_result(self, ack: Ack, /) -> None:
        """Pass the ack to all callers."""
        self.ack = ack
        if not (waits := self._settle()):
            self._originals.keep(self)
        for wait, has_joined in waits.items():
            if has_joined:
                self._originals.join_acked(self, wait)
            else:
                wait.set_result(ack)

    def set_exception(self, error: BaseException, /) -> None:
        """Pass the refusal to all callers."""
        for wait in self._settle():
            wait.set_exception(copy.copy(error))

    def _settle(self) -> dict[Waiter, bool]:
        self.flow = None
        if self._originals.calls.get(self.identity) is self:
            del self._originals.calls[self.identity]
        waits, self.waits = self.waits, {}
        return {wait: has_joined for wait, has_joined in waits.items() if not wait.done()}


class Originals:
    """The calls that a repeat can join. `join_acked` is called with an acked original, for each repeat that waited for it."""

    def __init__(self, join_acked: Callable[[OriginalCall, Any], None], limits: Limits) -> None:
        self.join_acked = join_acked
        self._kept_us = 1000 * limits.original_kept_ms
        self._calls_max, self._bytes_max = limits.originals_kept_max, limits.originals_bytes_max
        self.calls: dict[CallIdentity, OriginalCall] = {}
        self.kept: OrderedDict[tuple[str, int], OriginalCall] = OrderedDict()  # The acked ones by (session, seq), oldest first.
        self._kept_bytes = 0
        self._is_closed = False

    def find(self, identity: CallIdentity, given_up: Container[int]) -> OriginalCall | None:
        """Return the original that a call can join. `given_up` has the tickets of the outbox's given-up messages."""
        if (original := self.calls.get(identity)) is None or self._is_closed:
            return None
        if original.flow is not None:  # A message that is about to fail must not fail its repeat.
            return None if original.ticket in given_up else original
        return original if abs(wall_us() - original.kept_us) < self._kept_us else None

    def keep(self, original: OriginalCall) -> None:
        """Keep an acked call that a caller has given up on."""
        assert original.ack is not None
        place = original.ack.session, original.ack.seq
        original.kept_us = wall_us()
        if self.kept.get(place) is original:
            self.kept.move_to_end(place)
            return
        self.drop(*place)
        self.calls[original.identity] = self.kept[place] = original
        self._kept_bytes += len(original.identity.body) + len(original.outcome)
        self.shrink()

    def returned(self, session: str, seq: int, outcome: bytes | None) -> None:
        """Keep a call's outcome for its repeat. None means that there is none, or that a caller has got it."""
        if (original := self.kept.get((session, seq))) is None:
            return
        if outcome is None or not original.keeps_outcome:
            self.drop(session, seq)
        else:
            self._kept_bytes += len(outcome) - len(original.outcome)
            original.outcome = outcome
            self.shrink()

    def drop(self, session: str, seq: int) -> None:
        """Stop keeping an acked call."""
        if (original := self.kept.pop((session, seq), None)) is not None:
            self._kept_bytes -= len(original.identity.body) + len(original.outcome)
            if self.calls.get(original.identity) is original:
                del self.calls[original.identity]

    def drop_session(self, session: str) -> None:
        """Stop keeping the acked calls of a session whose keys may have been freed."""
        for seq in [seq for name, seq in self.kept if name == session]:
            self.drop(session, seq)

    def close(self) -> None:
        """Let no further call join."""
        self._is_closed = True
        for place in [*self.kept]:
            self.drop(*place)

    def shrink(self) -> None:
        """Drop the kept originals that are too old or too many. The outbox bounds the unacked ones."""
        over_us = wall_us() - self._kept_us
        while self.kept:
            place, oldest = next(iter(self.kept.items()))
            if oldest.kept_us > over_us and len(self.kept) <= self._calls_max and self._kept_bytes <= self._bytes_max:
                return
            self.drop(*place)
