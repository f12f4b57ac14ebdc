"""The messages that the benchmarks send, which follow from the seed.

A `Workload` has one sender and bodies of one size. A `Traffic` is as users have it: many senders or many short sessions, so
that nearly every message is a run of its own. It is made once, and then repeats under new session names. In both, each body
contains its message's number, so that a mix-up is detected on reading.
"""

import json
import random
import struct
import uuid
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from typing import Final

import numpy as np
import numpy.typing as npt

from trilogue.actors.protocol.ids import partition_of
from trilogue.bench import limits

SENDER = "bench"
_NUMBER = struct.Struct("<Q")

type Ints = npt.NDArray[np.int64]
type Floats = npt.NDArray[np.float64]
type Bodies = Callable[[Sequence[int]], list[bytes]]  # maps message numbers to their bodies
type Names = npt.NDArray[np.object_]


class Noise:
    def __init__(self, body_bytes: int, seed: int) -> None:
        self.body_bytes = body_bytes
        rest = body_bytes - _NUMBER.size
        kinds = max(1, min(4093, limits.NOISE_BYTES_MAX // body_bytes))
        noise = random.Random(seed + 1).randbytes(rest + kinds)
        self._rests = [noise[k : k + rest] for k in range(kinds)]

    def __call__(self, numbers: Sequence[int]) -> list[bytes]:
        pack = _NUMBER.pack
        rests = self._rests
        kinds = len(self._rests)
        return [pack(number) + rests[number % kinds] for number in numbers]


@dataclass(frozen=True, slots=True)
class Workload:
    """Message k goes to the session ``names[order[k]]``. The order wraps around."""

    names: Names
    order: Ints
    bodies: Bodies

    @property
    def messages(self) -> int:
        """The number of messages before `order` wraps around."""
        return len(self.order)

    @property
    def body_bytes(self) -> int:
        return self.bodies.body_bytes if isinstance(self.bodies, Noise) else limits.BODY_BYTES

    def at_once(self, messages: int) -> int:
        """Return `messages`, or fewer if so many bodies would take much memory."""
        return max(1, min(messages, limits.BURST_BYTES_MAX // self.body_bytes))

    def sessions(self, first: int, upto: int) -> list[str]:
        # `take(mode="wrap")` is too slow: it wraps by repeated subtraction.
        sessions: list[str] = self.names[self.order[np.arange(first, upto) % len(self.order)]].tolist()
        return sessions

    def items(self, first: int, upto: int) -> Iterator[tuple[str, bytes]]:
        """Return their sessions and bodies. Plain tuples are the fastest to create, so they distort a measurement least."""
        return zip(self.sessions(first, upto), self.bodies(range(first, upto)), strict=True)


def _names_of(sessions: int, prefix: str = "") -> Names:
    return np.array([f"{prefix}session-{k}" for k in range(sessions)], object)


def at_random(messages: int, sessions: int, body_bytes: int, seed: int, prefix: str = "", skew: float = 0.0) -> Workload:
    """Return a workload that sends each message to a random session, so that sessions do not advance in lock-step.

    The k-th session's share is proportional to 1 / k ** `skew`, as in Zipf's law.
    """
    weights = [rank**-skew for rank in range(1, sessions + 1)] if skew else None
    order = np.array(random.Random(seed).choices(range(sessions), weights, k=messages), np.int64)
    return Workload(_names_of(sessions, prefix), order, Noise(body_bytes, seed))


def evenly(messages: int, sessions: int, body_bytes: int, seed: int, prefix: str = "") -> Workload:
    order = np.random.default_rng(abs(seed)).permutation(messages) % sessions
    return Workload(_names_of(sessions, prefix), order, Noise(body_bytes, seed))


def in_rounds(each: int, sessions: int, body_bytes: int, seed: int, prefix: str = "") -> Workload:
    """Return a workload with `each` messages per session. It fills 10,000 sessions at a time, round-robin among them."""
    firsts = range(0, sessions, limits.ROUND_SESSIONS)
    rounds = [np.tile(np.arange(first, min(first + limits.ROUND_SESSIONS, sessions)), each) for first in firsts]
    return Workload(_names_of(sessions, prefix), np.concatenate(rounds), Noise(body_bytes, seed))


def over_partitions(partitions: int, sessions: int, body_bytes: int, seed: int, prefix: str = "") -> Workload:
    """Return a workload that cycles through the partitions. `sessions` is rounded up to a multiple of `partitions`."""
    each = -(-sessions // partitions)
    found: list[list[str]] = [[] for _ in range(partitions)]
    number = 0
    while any(len(group) < each for group in found):
        name = f"{prefix}session-{number}"
        number += 1
        if len(group := found[partition_of(name, partitions)]) < each:
            group.append(name)
    names = np.array([group[k] for k in range(each) for group in found], object)
    return Workload(names, np.arange(len(names)), Noise(body_bytes, seed))


# ------------------------------------------------------------------ real traffic


CYCLE_MESSAGES: Final = 110_000
BODY_KINDS: Final = 4093
SENDER_LABEL: Final = "sender"

ROOMS: Final = 77
SPEAKERS: Final = 20  # the senders who take part in a room's conversation at one time
NEWCOMER_SHARE: Final = 0.085  # of the messages, which gives a room about 140 senders in 1,430 messages
SAME_SENDER_SHARE: Final = 0.1  # With the chance among the speakers, 15% follow a message of the same sender.
LENGTHS_BYTES: Final = {0.0: 8, 0.1: 10, 0.25: 24, 0.5: 47, 0.75: 77, 0.9: 117, 0.99: 264, 1.0: 468}  # by quantile

OPEN_ORDERS: Final = 2_000
ORDER_EVENTS: Final = ("placed", "reserved", "paid", "packed", "shipped")


@dataclass(frozen=True, slots=True)
class Traffic:
    """Message k has the session `names[k]` and the label `values[k]`, which is its sender or else the header `label`."""

    names: Sequence[str]
    label: str
    values: Sequence[str]
    bodies: Bodies

    def addressing(self, prefix: str, first: int, count: int) -> tuple[list[str], Sequence[str]]:
        """Return the sessions and the labels of up to `count` messages from the number `first` on."""
        cycle, at = divmod(first, len(self.names))
        return [f"{prefix}{name}-{cycle}" for name in self.names[at : at + count]], self.values[at : at + count]


def _chat(seed: int) -> Traffic:
    """Return a chat in which a bridge posts each line under its author's name.

    It has the mix of the public #ubuntu IRC logs (Kummerfeld et al., ACL 2019): their number of rooms, the turnover of their
    senders, and the lengths of their messages.
    """
    draw = random.Random(seed)
    speakers = [[f"user-{room}-{k}" for k in range(SPEAKERS)] for room in range(ROOMS)]
    last = [0] * ROOMS
    rooms = draw.choices(range(ROOMS), k=CYCLE_MESSAGES)
    senders = []
    for number, room in enumerate(rooms):
        if (chance := draw.random()) >= SAME_SENDER_SHARE:
            last[room] = draw.randrange(SPEAKERS)
            if chance < SAME_SENDER_SHARE + NEWCOMER_SHARE:
                speakers[room][last[room]] = f"user-{number}"
        senders.append(speakers[room][last[room]])
    lengths = np.interp([draw.random() for _ in range(BODY_KINDS)], [*LENGTHS_BYTES], [*LENGTHS_BYTES.values()])
    texts = [b"%8d" + bytes(draw.choices(b"abcdefghijklmnopqrstuvwxyz    ", k=int(length) - 8)) for length in lengths]
    return Traffic([f"room-{room}" for room in rooms], SENDER_LABEL, senders, _numbered(texts))


def _orders(seed: int) -> Traffic:
    """Return the JSON events of orders. Each order is a session with five events, whose types are in a header."""
    draw = random.Random(seed)
    open_orders = [("", 0)] * OPEN_ORDERS
    names, kinds = [], []
    for slot in draw.choices(range(OPEN_ORDERS), k=CYCLE_MESSAGES):
        name, done = open_orders[slot]
        name = name if done else f"order-{uuid.UUID(int=draw.getrandbits(128))}"
        open_orders[slot] = name, (done + 1) % len(ORDER_EVENTS)
        names.append(name)
        kinds.append(ORDER_EVENTS[done])

    def event() -> bytes:
        items = [{"sku": f"SKU-{draw.randrange(5000):05}", "quantity": k, "cents": draw.randrange(99, 9999)} for k in (1, 2)]
        fields = {"customer": str(uuid.UUID(int=draw.getrandbits(128))), "at": "2030-01-01T10:00:00Z", "currency": "EUR"}
        return b'{"event": %d, ' + json.dumps(fields | {"items": items}).encode()[1:]

    return Traffic(names, "type", kinds, _numbered([event() for _ in range(BODY_KINDS)]))


def _numbered(templates: Sequence[bytes]) -> Bodies:
    return lambda numbers: [templates[number % BODY_KINDS] % number for number in numbers]


TRAFFIC: Final[dict[str, Callable[[int], Traffic]]] = {"chat": _chat, "orders": _orders}
"""By the name of the workload that writes it."""
