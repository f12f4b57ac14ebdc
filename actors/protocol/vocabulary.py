"""All messages between processes.

A message is a msgpack array; its first item is a number of `Say`. The comments below show the items after it. If these begin
with `id`, the message is a *request*: the asker chooses the id, and gets exactly one `REPLY` with it, whose value stands behind
the arrow. All others are one-way. `Run`, `Skip`, `Alias` and `Gone` are records (``protocol.messages``).

Two adjacent versions of this program talk to each other. A later version may add messages, and items at the end of a message.
It sends them only over connections whose `version` is high enough. So an unknown message or item is an error, and ends the
connection. Only the maps of WHERE, STATUS, WRITTEN and GATEWAY may have new names at any time: unknown ones are ignored.
"""

from __future__ import annotations

from enum import IntEnum
from typing import Any, Final, NamedTuple

from trilogue.actors.protocol.errors import (
    ConflictingKey,
    ConflictingRetry,
    Corrupt,
    Forbidden,
    InvalidRange,
    InvalidSender,
    InvalidSession,
    MessageTooLarge,
    Overloaded,
    ProofOfLoss,
    ProtocolError,
    SessionClosed,
    TrilogueError,
    Unavailable,
)


class Say(IntEnum):
    """The first item of every message. A number never gets a second meaning."""

    # ---------------------------------------------------------------- anyone to anyone

    # [id, 0, value] or [id, code, text]: the answer to a request
    REPLY = 1
    # [id] -> [role, name]
    PING = 2
    # [id] -> {cluster, partitions, addresses, actors, writers}: whom else to ask, and who writes each partition; without
    # `writers` where that cannot be known now. A Supervisor adds {name: address} of all actors, for a store to pass on
    WHERE = 3
    # [id] -> a map for people
    STATUS = 4
    # [text]: why this connection ends
    GOODBYE = 5
    # [id, after, level, last] -> [event …]: the last events of all actors of its machine, after that time
    LOGS = 6

    # ---------------------------------------------------------------- a SessionActor to a client

    # [partition, epoch, copies, body_bytes_max]: submit now, in this epoch
    OPEN = 11
    # [partition, text, readable]: do not submit yet. `text` says why not, `readable` whether it answers reads
    WAITING = 12
    # [epoch, copies, [[session, sender_id, first_n, count, first_seq, duplicate] …], machines]
    ACKED = 13
    # [epoch, [[session, sender_id, first_n, count, code, text, expected_n] …]]
    REFUSED = 14
    # [[subscription …], [Run …]]: committed runs of one session, in seq order, for all these subscriptions of the connection
    DELIVER = 15
    # [subscription, code, text]: nothing more comes. With the code TRIMMED, [… session, first_available] follow: which session
    # was trimmed, and where it begins now
    ENDED = 16
    # [subscription, session]: the session has a new revision. Since version 5
    CHANGED = 17

    # ---------------------------------------------------------------- a client to a SessionActor

    # [[session, sender_id, first_n, [sent_at_us …], [body …]] …]: runs. One with keys has a sixth item: [key or None …]
    SUBMIT = 21
    # [[session, sender_id, n] …]: these numbers were given up. The log skips them, and each is ACKED with seq 0
    GIVE_UP = 22
    # [id, session, after, limit] -> [[Run …], last_seq], or [first_available, last_seq] if the first message is gone.
    # Since version 5, about how many bytes it may have can follow
    HISTORY = 23
    # [id, session, last] -> [[Run …], last_seq]: the newest `last` messages
    NEWEST = 24
    # [id, [session …]] -> [last_seq …]
    HEADS = 25
    # [id, subscription, [[session, after or None] …], messages, bytes] -> [after …]: follow these sessions, too. The first
    # request begins the subscription. `messages` and `bytes` are added to its credit
    SUBSCRIBE = 26
    # [subscription, messages, bytes]: more credit
    CREDIT = 27
    # [subscription]
    UNSUBSCRIBE = 28
    # [id, session, before] -> first_available: all messages below it are gone, on all stores
    TRIM = 29
    # [id, partition] -> [committed, [address …]]: the last committed frame, and the stores that hold the whole log
    HOLDERS = 30

    # ---------------------------------------------------------------- the same, for handlers and gateways

    # [id, [run …]] -> [epoch, copies, machines, [[code, first_seq or expected_n, duplicate] …]]: as SUBMIT, without keys, and
    # with one answer for all runs (``writes``)
    WRITE = 91
    # [id, above or None, group, worker, place, places] -> [turn, upto, [packed [Run …] …] or None]: what was committed above
    # that frame, when it is this worker's turn (``feeds``)
    FEED = 92
    # [id, group, alone] -> None: the group's workers are to end; if `alone`, only the one that asks
    DISMISS = 93
    # [id, Relay] -> Relayed, both as arrays (``relays``). Since version 5
    RELAY = 94

    # ---------------------------------------------------------------- a SessionActor to a store: writing

    # [id, partition] -> a StoreView as an array
    INSPECT = 31
    # [id, partition] -> [epoch, silent_ms, patience_ms]: for how long it has not heard the writer (-1: it is disconnected), and
    # for how long the writer may be silent
    HEARD = 32
    # [id, partition, epoch, writer, address] -> a FenceAnswer as an array
    FENCE = 33
    # [partition, epoch, writer, warm]: the writer is alive. `warm`: keep the index up to date, since the next writer would ask
    # this store first. Answered only if there is another writer (NOT_STORED), or if frames went bad (BAD_FRAMES)
    HEARTBEAT = 34
    # [partition, epoch, writer, [frame …]]: answered by STORED or NOT_STORED
    APPEND = 35
    # [id, partition, epoch, writer, address, number, first, prev_crc, [[from, to] …]] -> a FenceAnswer: become a member, from
    # the frame `first` on. The record says that the store has the frames of these intervals
    JOIN = 36
    # [id, partition] -> [base, index, crc]: it has all frames from `base` on, and lacks this one next (index 0: it lacks none)
    LACKS = 37
    # [id, partition, epoch, writer, [frame …]] -> as LACKS: frames that it lacked
    FILL = 38
    # [id, partition, index, crc] -> [prev_crc, certain, [Gone or Skip …] or None]: what it knows of a frame that no store has
    # any more: the CRC of the frame before, and, from the index, which numbers were in it
    OUTLINE = 39
    # [id] -> a Reading as an array
    CLOCK = 40

    # ---------------------------------------------------------------- a store to a SessionActor

    # [partition, epoch, index, crc]: all frames up to this one are on its disk
    STORED = 41
    # [partition, epoch, code, text]: there is another writer, its disk is full, or the frame does not continue its log
    NOT_STORED = 42
    # [partition]: some frames went bad. LACKS names them
    BAD_FRAMES = 43

    # ------------------------------------------------ a SessionActor to a store: reading. `upto` is the last committed frame

    # [id, partition, first, last] -> [frame …]: as many as fit
    FRAMES = 51
    # [id, partition, upto, before_us, bytes] -> the last frame that is older than `before_us`, or that has more than `bytes` of
    # frames behind it
    OLD = 52
    # [id, partition, upto, session, after, limit] or [… bytes] -> [Run …] in seq order, or first_available
    RUNS = 53
    # [id, partition, upto, session, sender_id, first_n, last_n] -> [Run, Skip, Alias or Gone …], in the order of n;
    # they end with the run with which their bodies reach `history_bytes_max`
    RECALL = 54
    # [id] -> [partition …]: the partitions of which it has frames
    PARTITIONS = 55
    # [id, partition, upto, [[session, [sender_id …], [key …]] …]]
    # -> [last_stored_at_us, covered_upto, [state …], [[from_us, to_us] …]], with the states of as many sessions as fit, in
    # order. A state is [last_seq, {sender_id: last_n}, whole, {key: [seq, stored_at_us, digest]}, keys_whole]. `whole`: the map
    # has all senders of the session, otherwise only those asked for. `keys_whole` says the same of the keys; there are none
    # unless one is asked for. If the session has properties, they follow (since version 5)
    STATES = 56

    # ---------------------------------------------------------------- a client to a store

    # [id, partition, upto, [[session, after, last, inside] …]] -> [bytes, None or [session, first_available]]: runs as they lie
    # in frames, for each `Piece` in order. As many as fit, up to the first one that is gone
    RECORDS = 61
    # [id, partition, upto, above] -> [[[session, first_seq, last_seq] …], above]: the sessions with messages whose names are
    # above `above`, in order; and the `above` of the next request ("": there are no more)
    SESSIONS = 62
    # [id] -> a map for `trilogue doctor` (``checkup``)
    CHECKUP = 63
    # [id, partition, upto, session, revision, above] -> [[Edit …], None or [session, revision] of the next request]: the edits
    # in force, after that revision of the session. If `above` is not None, those of sessions with higher names follow, and
    # all are in frames above it. Since version 5
    EDITS = 64

    # ---------------------------------------------------------------- anyone to a store, for the register

    # [id] or [id, number] -> [acceptor, number, {name: acceptor}]: the newest charter that it knows, or the one of that number
    # (number 0: it knows none)
    CHARTER = 71
    # [id, number, {name: acceptor}] -> None: learn this charter
    FOUND = 72
    # [id, charter, key, n, proposer] -> [ok, [n, proposer] promised, [n, proposer] accepted, value or None].
    # A value is [version, data, moved]
    PREPARE = 73
    # [id, charter, key, n, proposer, value] -> [ok, [n, proposer] promised]
    ACCEPT = 74

    # ---------------------------------------------------------------- the Supervisor to a SessionActor

    # [id, partition, epoch] -> None: take it over from the writer of `epoch` (0: there is none)
    TAKE = 81
    # [changes, address, charter, {name: acceptor}, stores, leaving, copies, min_copies, keep_s, keep_bytes]: the Supervisor's
    # address, the register's charter (0: not known), and the present values of `SessionConfig`. The PLAN with most `changes`
    # counts
    PLAN = 82

    # ---------------------------------------------------------------- a command to the Supervisor

    # [id, {setting: value}] -> {setting: [before, now]}: change these settings; the answer has those that are different now
    CHANGE = 83
    # [id, machine, empty] -> as CHANGE: empty this machine; or, if `empty` is false, let it be used again
    DRAIN = 84
    # [id, new] -> None: make a second token; or, if `new` is false, retire the older one
    ROTATE = 86

    # ---------------------------------------------------------------- a gateway to each Supervisor

    # [id, {name: value}] -> None: the gateway's status, for `trilogue status` and the metrics. Since version 6
    GATEWAY = 87

    # ---------------------------------------------------------------- one Supervisor to the other one

    # [id, the fields of a ClusterRecord] -> None: this record was written down on the machines
    WRITTEN = 85


# Messages of the hot paths as plain numbers: an enum's member takes 106 ns to look up in Python 3.11, a tenth of the time that
# a store spends on a single message.
SUBMIT: Final = int(Say.SUBMIT)
ACKED: Final = int(Say.ACKED)
APPEND: Final = int(Say.APPEND)
STORED: Final = int(Say.STORED)
HEARTBEAT: Final = int(Say.HEARTBEAT)
REPLY: Final = int(Say.REPLY)
GOODBYE: Final = int(Say.GOODBYE)
WRITE: Final = int(Say.WRITE)
RELAY: Final = int(Say.RELAY)
FEED: Final = int(Say.FEED)
DELIVER: Final = int(Say.DELIVER)

SINCE: Final = {Say.RELAY: 5, Say.EDITS: 5, Say.GATEWAY: 6}
"""Requests that not every peer knows, and the version that has added each."""

LARGE_BODIES_SINCE: Final = 6
"""The version that accepts bodies above `SMALL_BODY_BYTES_MAX`. Earlier ones store, copy and read such bodies, because runs and
frames have the same bounds. But their SessionActors refuse a run with one, and close the connection for a relay with one."""

REPEATED_KEY: Final = 2
"""The value of `duplicate` in an ACKED run whose key was used before. True: its number was (a retry). False: it is new."""


class Code(IntEnum):
    """Why something was refused. A refusal means that nothing was stored (G8)."""

    OK = 0
    # temporary: the same request may succeed later
    OUT_OF_ORDER = 1  # expected_n says which number is next
    NOT_HERE = 2  # another SessionActor owns the session's partition: ask WHERE
    UNAVAILABLE = 3
    OVERLOADED = 4
    FULL = 5  # a store's disk is full
    DEPOSED = 6  # a higher epoch is in force
    NOT_CHAINED = 7  # what was sent does not continue what the store has
    CANNOT_TELL = 8
    # final: the same request can never succeed
    CONFLICTING_RETRY = 20
    INVALID_SESSION = 21
    INVALID_SENDER = 22
    INVALID_RANGE = 23
    MESSAGE_TOO_LARGE = 24
    MALFORMED = 25
    CORRUPT = 26
    PROOF_OF_LOSS = 27
    CONFLICTING_KEY = 28
    TRIMMED = 29
    FORBIDDEN = 30
    CLOSED = 31

    @property
    def final(self) -> bool:
        """Whether the same request can never succeed."""
        return self >= Code.CONFLICTING_RETRY


_ERRORS: Final[dict[int, type[TrilogueError]]] = {
    Code.OVERLOADED: Overloaded,
    Code.CONFLICTING_RETRY: ConflictingRetry,
    Code.CONFLICTING_KEY: ConflictingKey,
    Code.INVALID_SESSION: InvalidSession,
    Code.INVALID_SENDER: InvalidSender,
    Code.INVALID_RANGE: InvalidRange,
    Code.MESSAGE_TOO_LARGE: MessageTooLarge,
    Code.MALFORMED: ProtocolError,
    Code.CORRUPT: Corrupt,
    Code.PROOF_OF_LOSS: ProofOfLoss,
    Code.FORBIDDEN: Forbidden,
    Code.CLOSED: SessionClosed,
}


def error_of(code: int, text: str) -> TrilogueError:
    """The error that a user gets for a refusal."""
    return _ERRORS.get(code, Unavailable)(text)


def is_final(code: int) -> bool:
    """As `Code.final`, also for codes that this version does not know."""
    return code >= Code.CONFLICTING_RETRY


def has_moved(code: int) -> bool:
    """Whether another SessionActor has the partition now."""
    return code in (Code.NOT_HERE, Code.DEPOSED)


class TailEntry(NamedTuple):
    """One frame of a store's tail: enough to compare it with another store's."""

    frame_index: int
    epoch: int
    crc: int


class StoreView(NamedTuple):
    """What a store has seen of a partition."""

    epoch: int  # the highest that it has seen, in a fence or in a frame
    last_index: int


class FenceAnswer(NamedTuple):
    """What a store holds of a partition. It includes every append that the store has confirmed to the old writer, or ever will.

    `base` is the first index of its contiguous chain, 1 if it has everything. `tail` has the frames from `committed_upto`, or
    from the base if that is higher, to the last one. If it begins at a base above 1, an entry (base - 1, 0, CRC) for the frame
    before stands in front. `certain` is false if the store may have lost something, and was not joined since: "cannot tell" is
    not "does not have". It is a *member's* answer only if the record names this incarnation of the store.
    """

    committed_upto: int
    certain: bool
    base: int
    tail: list[TailEntry]

    @classmethod
    def of(cls, fields: Any) -> FenceAnswer:
        """The answer as it came over the wire. Raises `ProtocolError`."""
        match fields:
            case [int(committed_upto), bool(certain), int(base), [*tail]]:
                return cls(committed_upto, certain, base, [TailEntry(*entry) for entry in tail])
        raise ProtocolError("a fence's answer has an unknown shape")


class Piece(NamedTuple):
    """A part of a session's history that RECORDS asks for: the runs that begin behind `after` and not behind `last`.

    `inside`: also the run with the seq `after` + 1, wherever it begins. For pieces that follow each other, set it only in the
    first one: then each run comes once.
    """

    session: str
    after: int
    last: int
    inside: bool

    @classmethod
    def of(cls, item: Any) -> Piece:
        """The piece in an array. Raises `ProtocolError` for an unknown shape."""
        if type(item) is list and [*map(type, item)] == [str, int, int, bool] and 0 <= item[1] <= item[2] and item[1] < 1 << 62:
            return cls(*item)
        raise ProtocolError("a piece of a session has an unknown shape")
