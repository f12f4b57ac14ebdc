"""Traffic as users have it: many senders or many short sessions, so that nearly every message is a run of its own.

The chat has the mix of the public #ubuntu IRC logs (Kummerfeld et al., ACL 2019): their number of rooms, the turnover of their
senders, and the lengths of their messages. A traffic is made once, and then repeats under new session names.
"""

import json
import random
import uuid
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Final

import numpy as np

from trilogue.bench.load.workload import Bodies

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


def chat(seed: int) -> Traffic:
    """Return a chat in which a bridge posts each line under its author's name."""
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


def orders(seed: int) -> Traffic:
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
    """Each body contains its message's number, so a mix-up is detected on reading."""
    return lambda numbers: [templates[number % BODY_KINDS] % number for number in numbers]


TRAFFIC: Final[dict[str, Callable[[int], Traffic]]] = {"chat": chat, "orders": orders}
"""By the name of the workload that writes it."""
