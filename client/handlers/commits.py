"""What a group of handlers keeps in the log, and under which names. All of it is ordinary messages, in reserved sessions:

    $trilogue/commits/GROUP/SESSION~K    the session's commits; the newest one is all that is true of it
    $trilogue/checkpoints/GROUP~K        where the next worker of the partition begins to look
    $trilogue/alarms/GROUP/SPAN~K        [due_us, session]: look at this session then. One for each ten minutes
    $trilogue/parked/GROUP~K             sessions that were parked, for `trilogue handlers status`
    $trilogue/takeovers/GROUP~K          how many workers in a row took the partition and did not finish its backlog
    $trilogue/workers/GROUP~K            each worker's patterns and warnings; only in partition 0

K is the lowest number that leads the name to the partition of the sessions that it is about. So retention, which removes a
partition's oldest frames, never removes a commit and keeps the messages that were handled before it.

Commits and checkpoints are written under one identity, `WRITER`: whoever builds on number k writes k + 1, and one succeeds. A
later version may add items at their end.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping, Sequence
from hashlib import blake2b
from typing import Any, Final, NamedTuple

import msgpack

from trilogue.actors.protocol.errors import UsageError
from trilogue.actors.protocol.feeds import ALARMS
from trilogue.actors.protocol.ids import RESERVED, partition_of, sender_id_of
from trilogue.actors.protocol.writes import SHARED_ID

COMMITS: Final = f"{RESERVED}commits/"
CHECKPOINTS: Final = f"{RESERVED}checkpoints/"
PARKED: Final = f"{RESERVED}parked/"
TAKEOVERS: Final = f"{RESERVED}takeovers/"
WORKERS: Final = f"{RESERVED}workers/"
WRITER: Final = sender_id_of("$", SHARED_ID)
SPAN_US: Final = 600_000_000
AT_ONCE: Final = 0
"""When an operator's alarm is due."""
REMOVED: Final = b""
"""The last checkpoint of a group that was removed."""
PLAIN_NAME_BYTES_MAX: Final = 160

Timers = Mapping[str, Sequence[Any]]
"""{name: [due_us, body]}"""
Send = Sequence[Any]
"""[target, identity, first_n, [body …]]"""

pack = msgpack.Packer(use_bin_type=True, autoreset=True).pack


def unpack(body: bytes) -> Any:
    """The inverse of `pack`."""
    return msgpack.unpackb(body, strict_map_key=False)


class Parked(NamedTuple):
    """Why a session waits: for its next attempt at `retry_us`, or else for an operator.

    `skip` passes over the messages up to `seq`, the `timer`, and the `refused` sends. A worker that does not know `retry_us`
    leaves the session parked.
    """

    reason: str
    since_us: int
    seq: int
    timer: str = ""
    refused: Sequence[Send] = ()
    is_paused: bool = False
    attempts: int = 0  # that have failed
    retry_us: int = 0


class Claim(NamedTuple):
    """A worker is running a call of this session, so other workers wait for it."""

    worker: str  # its name in the feed
    token: bytes  # distinguishes workers that have the same name
    since_us: int  # when the call began
    deaths: int  # workers that died with a claim since the session last made progress
    is_seized: bool = False  # it has replaced an expired claim


class Commit(NamedTuple):
    """All that is true of a session when its messages up to `cursor` are handled. Nobody changes its parts."""

    cursor: int
    state: bytes = b""
    timers: Timers = {}  # noqa: RUF012
    alarm_us: int = 0  # when the alarm is due that was set for the timers; 0: none is set
    steps: Mapping[str, bytes] = {}  # results of `once`, of an event that is not finished
    steps_timer: str = ""  # that event, if it is a timer; otherwise it is the next message
    sends: Sequence[Send] = ()  # they leave when this commit is stored
    identity: int = 0  # under which the session sends now
    next_n: Mapping[str, int] = {}  # its next number for each target; empty: the next send takes a new identity
    parked: Parked | None = None
    claim: Claim | None = None

    @property
    def needs_operator(self) -> bool:
        """Whether the session is paused, or parked without a further attempt."""
        return self.parked is not None and not self.parked.retry_us

    def sending(self, sends: Iterable[tuple[str, bytes]], number: int, targets_max: int) -> Commit:
        """This commit, which will have this `number`, with these sends in place of its own.

        When there are too many targets, their numbers are forgotten, and later sends begin at 1 under a new identity.
        """
        bodies: dict[str, list[bytes]] = {}
        for target, body in sends:
            bodies.setdefault(target, []).append(body)
        identity = self.identity if self.next_n else number
        runs = [(target, identity, self.next_n.get(target, 1), run) for target, run in bodies.items()]
        next_n = {**self.next_n, **{target: n + len(run) for target, _, n, run in runs}}
        return self._replace(sends=runs, identity=identity, next_n=next_n if len(next_n) <= targets_max else {})

    def retried(self) -> Commit:
        """The commit that lets a parked session go on where it has stopped."""
        assert self.parked is not None
        return self._replace(parked=None, claim=None, alarm_us=0, sends=[*self.sends, *self.parked.refused])

    def skipped(self) -> Commit:
        """The commit that lets a parked session go on behind what has failed."""
        parked = self.parked
        assert parked is not None
        timers = {name: timer for name, timer in self.timers.items() if name != parked.timer}
        steps = self.steps if parked.refused else {}
        return self._replace(parked=None, claim=None, alarm_us=0, cursor=parked.seq, timers=timers, steps=steps)

    def paused(self, now_us: int) -> Commit:
        """The commit that holds a session. As all of an operator's, it keeps the sends: they may not be stored yet."""
        timer = self.parked.timer if self.parked else self.steps_timer if self.steps or self.claim else ""
        return self._replace(parked=Parked("an operator has paused it", now_us, self.cursor, timer, is_paused=True), claim=None)


def commit_of(body: bytes) -> Commit:
    """The commit in a message."""
    items = unpack(body)[: len(Commit._fields)]
    for at, kind in _NESTED:
        if at < len(items) and items[at] is not None:
            items[at] = kind(*items[at][: len(kind._fields)])
    return Commit(*items)


_NESTED: Final[list[tuple[int, Any]]] = [(Commit._fields.index("parked"), Parked), (Commit._fields.index("claim"), Claim)]


class Checkpoint(NamedTuple):
    """Up to `frame`, all messages of sessions that match `patterns` are handled. Alarms of spans before `span` have rung.

    Neither holds for the sessions in `busy`. Each of these comes with the seq before the first message that was seen of it.
    """

    frame: int
    span: int
    busy: Mapping[str, int | None]
    patterns: Sequence[str]
    begin: int  # the group has nothing to do with the frames up to this one


def checkpoint_of(body: bytes | None, now_us: int) -> Checkpoint:
    """The checkpoint in a message. If retention has removed that, it has removed all that was handled before, too."""
    if not body:
        return Checkpoint(0, now_us // SPAN_US, {}, (), 0)
    return Checkpoint._make(unpack(body)[: len(Checkpoint._fields)])


def check_group(group: object) -> str:
    """Return `group` if it can name a group; raise `UsageError` otherwise."""
    if not isinstance(group, str) or not re.fullmatch(r"[A-Za-z0-9][A-Za-z0-9_.-]{0,63}", group):
        raise UsageError(f"{group!r} cannot name a group of handlers: take up to 64 letters, digits, '-', '_' and '.'")
    return group


class Names:
    """The names that one group uses in one partition."""

    def __init__(self, group: str, partition: int, partitions: int) -> None:
        self.group, self.partition, self.partitions = group, partition, partitions
        self.checkpoints = self._here(f"{CHECKPOINTS}{group}")
        self.parked = self._here(f"{PARKED}{group}")
        self.takeovers, self.workers = self._here(f"{TAKEOVERS}{group}"), self._here(f"{WORKERS}{group}")
        self.all_commits, self.all_alarms = f"{COMMITS}{group}/", f"{ALARMS}{group}/"  # how these names begin

    def commits(self, session: str) -> str:
        """The session that holds the commits of `session`."""
        return self._here(self.all_commits + _plain(session))

    def alarms(self, span: int) -> str:
        """The session that holds the alarms of a span."""
        return self._here(f"{self.all_alarms}{span}")

    def sender(self, session: str) -> str:
        """The sender of what the handler of `session` sends."""
        return f"@{self.group}/{_plain(session)}"

    def _here(self, name: str) -> str:
        k = 0
        while partition_of(f"{name}~{k}", self.partitions) != self.partition:
            k += 1
        return f"{name}~{k}"


def _plain(session: str) -> str:
    """The name itself if it can be part of other names; otherwise its digest."""
    encoded = session.encode()
    if len(encoded) <= PLAIN_NAME_BYTES_MAX and session.isprintable():
        return session
    return f"{RESERVED}{blake2b(encoded, digest_size=16).hexdigest()}"  # no session that has a handler begins so
