"""Workloads, which map each message number to a session, a sender and a body.

Synthetic messages are derived from the seed. Each body starts with its message number, so bodies are unique and a mix-up is
detected on reading. A recorded conversation is a file with one `{"session", "sender", "sent_at", "text"}` object per line.
"""

import gzip
import io
import math
import random
import struct
import zlib
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Annotated

import numpy as np
import numpy.typing as npt
from pydantic import AfterValidator, BaseModel, ConfigDict, ValidationError

from trilogue.actors.protocol.errors import UsageError
from trilogue.actors.protocol.ids import check_sender, check_session, partition_of
from trilogue.bench import limits

SENDER = "bench"
_NUMBER = struct.Struct("<Q")

type Ints = npt.NDArray[np.int64]
type Floats = npt.NDArray[np.float64]
type Bodies = Callable[[Sequence[int]], list[bytes]]  # maps message numbers to their bodies
type Names = npt.NDArray[np.object_]
# A message as (session, body, sender). A plain tuple is the fastest to create, so it distorts the measurement least.
type Item = tuple[str, bytes, str]


class Noise:
    """Generates fixed-size bodies: the message number followed by incompressible noise."""

    def __init__(self, body_bytes: int, seed: int) -> None:
        self.mean_bytes = body_bytes
        rest = body_bytes - _NUMBER.size
        kinds = max(1, min(4093, limits.NOISE_BYTES_MAX // body_bytes))
        noise = random.Random(seed + 1).randbytes(rest + kinds)
        self._rests = [noise[k : k + rest] for k in range(kinds)]

    def __call__(self, numbers: Sequence[int]) -> list[bytes]:
        pack = _NUMBER.pack
        rests = self._rests
        kinds = len(self._rests)
        return [pack(number) + rests[number % kinds] for number in numbers]


class Texts:
    """Supplies bodies from a fixed list of texts."""

    def __init__(self, texts: Sequence[str]) -> None:
        self._bodies = [text.encode() for text in texts]
        self.mean_bytes = max(1, math.ceil(sum(map(len, self._bodies)) / len(self._bodies)))

    def __call__(self, numbers: Sequence[int]) -> list[bytes]:
        return [self._bodies[number] for number in numbers]


@dataclass(frozen=True, slots=True)
class Workload:
    """Message k goes to session ``names[order[k]]`` from ``sender_names[sender_order[k]]``. Both orders wrap around."""

    names: Names
    order: Ints
    bodies: Bodies
    sender_names: Names = field(default_factory=lambda: np.array([SENDER], object))
    sender_order: Ints = field(default_factory=lambda: np.zeros(1, np.int64))

    @property
    def messages(self) -> int:
        """The number of messages before `order` wraps around."""
        return len(self.order)

    @property
    def body_bytes(self) -> int:
        """The mean size of a body."""
        return self.bodies.mean_bytes if isinstance(self.bodies, Noise | Texts) else limits.BODY_BYTES

    def at_once(self, messages: int) -> int:
        """Return `messages`, or fewer if so many bodies would take much memory."""
        return max(1, min(messages, limits.BURST_BYTES_MAX // self.body_bytes))

    def addressing(self, first: int, last: int) -> tuple[list[str], list[str]]:
        """Return the sessions and senders of the messages from `first` up to but excluding `last`."""
        numbers = np.arange(first, last)
        return self.names[self.order[numbers % len(self.order)]].tolist(), self.senders(numbers)

    def senders(self, numbers: Ints) -> list[str]:
        """Return the senders of the messages with these numbers."""
        # `take(mode="wrap")` is too slow: it wraps by repeated subtraction, up to 500,000 times with a single sender.
        return self.sender_names[self.sender_order[numbers % len(self.sender_order)]].tolist()  # type: ignore[no-any-return]

    def items(self, first: int, last: int) -> Iterator[Item]:
        """Return (session, body, sender) for the messages from `first` up to but excluding `last`."""
        sessions, sender_names = self.addressing(first, last)
        return zip(sessions, self.bodies(range(first, last)), sender_names, strict=True)


def names_of(sessions: int, prefix: str = "") -> Names:
    """Return the names of `sessions` synthetic sessions."""
    return np.array([f"{prefix}session-{k}" for k in range(sessions)], object)


def at_random(messages: int, sessions: int, body_bytes: int, seed: int, prefix: str = "", skew: float = 0.0) -> Workload:
    """Return a workload that sends each message to a random session, so that sessions do not advance in lock-step.

    The k-th session's share is proportional to 1 / k ** `skew`, as in Zipf's law.
    """
    weights = [rank**-skew for rank in range(1, sessions + 1)] if skew else None
    order = np.array(random.Random(seed).choices(range(sessions), weights, k=messages), np.int64)
    return Workload(names_of(sessions, prefix), order, Noise(body_bytes, seed))


def evenly(messages: int, sessions: int, body_bytes: int, seed: int, prefix: str = "") -> Workload:
    """Return a workload in random order in which all sessions get the same number of messages."""
    order = np.random.default_rng(abs(seed)).permutation(messages) % sessions
    return Workload(names_of(sessions, prefix), order, Noise(body_bytes, seed))


def in_rounds(each: int, sessions: int, body_bytes: int, seed: int, prefix: str = "") -> Workload:
    """Return a workload with `each` messages per session. It fills 10,000 sessions at a time, round-robin among them."""
    firsts = range(0, sessions, limits.ROUND_SESSIONS)
    rounds = [np.tile(np.arange(first, min(first + limits.ROUND_SESSIONS, sessions)), each) for first in firsts]
    return Workload(names_of(sessions, prefix), np.concatenate(rounds), Noise(body_bytes, seed))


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


def _check_body_size(text: str) -> str:
    if (size := len(text.encode())) > limits.BODY_BYTES_MAX:
        raise ValueError(f"it has {size} bytes: {limits.BODY_BYTES_MAX} at most")
    return text


class Line(BaseModel):
    """One message of a conversation. `sent_at` is Unix time in ms; the benchmark does not send this field."""

    model_config = ConfigDict(strict=True, frozen=True)

    session: Annotated[str, AfterValidator(check_session)]
    sender: Annotated[str, AfterValidator(check_sender)]
    sent_at: int
    text: Annotated[str, AfterValidator(_check_body_size)]


def read_conversation(path: Path) -> list[Line]:
    """Return the messages of a .jsonl or .jsonl.gz file in order. Raises `UsageError`, which names any invalid line."""
    lines = []
    try:
        for number, line in enumerate(_text_lines(path), start=1):
            if line := line.lstrip("\ufeff").strip():  # Concatenated files have byte order marks on later lines too.
                lines.append(_parsed(line, f"{path.name} line {number}"))
    except FileNotFoundError:
        raise UsageError(f"{path} does not exist: give a .jsonl or .jsonl.gz file") from None
    except (OSError, EOFError, UnicodeError, zlib.error) as error:
        raise UsageError(f"{path} cannot be read: {error}") from None
    if not lines:
        raise UsageError(f"{path} holds no message")
    return lines


def _text_lines(path: Path) -> Iterator[str]:
    """Yield the lines of a file in UTF-8, which may be gzipped. Invalid bytes become surrogates."""
    with open(path, "rb") as raw:
        file = gzip.GzipFile(fileobj=raw) if raw.peek(2).startswith(b"\x1f\x8b") else raw
        with io.TextIOWrapper(file, "utf-8-sig", "surrogateescape") as text:
            yield from text


def _parsed(line: str, where: str) -> Line:
    try:
        return Line.model_validate_json(line.encode())
    except UnicodeEncodeError:
        raise UsageError(f"{where}: it is not valid UTF-8: save the file as UTF-8") from None
    except ValidationError as error:
        first = error.errors(include_url=False)[0]
        named = "".join(f"{name!r}: " for name in first["loc"])
        raise UsageError(f"{where}: {named}{first['msg'].removeprefix('Value error, ')}") from None


def conversation_workload(lines: Sequence[Line], prefix: str = "") -> Workload:
    """Return the workload in which one client sends the conversation on behalf of all its senders."""
    sessions = {name: k for k, name in enumerate(dict.fromkeys(line.session for line in lines))}
    sender_names = {name: k for k, name in enumerate(dict.fromkeys(line.sender for line in lines))}
    return Workload(
        names=np.array([prefix + name for name in sessions], object),
        order=np.array([sessions[line.session] for line in lines]),
        bodies=Texts([line.text for line in lines]),
        sender_names=np.array(list(sender_names), object),
        sender_order=np.array([sender_names[line.sender] for line in lines]),
    )
