"""Checks a finished run against the guarantees of calls. It decodes the stored bytes itself, and imports no product code."""

from collections import Counter
from collections.abc import Collection, Iterable, Iterator, Sequence
from typing import Any, NamedTuple

import msgpack

CALL, SEND, SCHEDULE = 1, 2, 3
DEATHS = "workers have died"
ALWAYS_FAILS, MAY_FAIL = ("fail", "spoil", "deadly"), ("flaky",)


class Stored(NamedTuple):
    """A message, and its place in the partition's log as (frame, position of its record)."""

    place: tuple[int, int]
    body: bytes


class Call(NamedTuple):
    kind: int
    method: str
    tag: str


class Commit(NamedTuple):
    place: tuple[int, int]
    cursor: int
    entries: list[str]
    results: dict[int, bytes]
    claimed_by: str | None


def _unpack(body: bytes) -> Any:
    return msgpack.unpackb(body, strict_map_key=False)


def _call(message: Stored) -> Call:
    kind, method, arguments, *_ = _unpack(message.body)
    tag = _unpack(arguments["tag"])
    return Call(kind, method, f"{method} {tag}" if method in ("replied", "failed") else tag)


def _commit(message: Stored) -> Commit:
    fields = _unpack(message.body)
    entries = _unpack(fields[1])["entries"] if fields[1] else []
    return Commit(message.place, fields[0], entries, fields[11], fields[10] and fields[10][0])


class ActorLog:
    """Everything that was ever stored for one actor. An operator has skipped the calls whose seqs are in `skipped`."""

    def __init__(
        self, session: str, calls: Iterable[Stored], commits: Iterable[Stored], archive: Sequence[Stored],
        skipped: Collection[int],
    ) -> None:  # fmt: skip
        self.session, self.skipped, self._archive = session, skipped, archive
        self.calls = dict(enumerate(map(_call, calls), 1))
        self.commits = [*map(_commit, commits)]
        self.entries = self.commits[-1].entries if self.commits else []
        self.tags = [entry.rpartition("#")[0] for entry in self.entries]
        # The commit that handled each call.
        self.handled_by = {seq: next((one for one in self.commits if one.cursor >= seq), None) for seq in self.calls}

    def result_of(self, seq: int) -> bytes | None:
        commit = self.handled_by.get(seq)
        return None if commit is None else commit.results.get(seq)

    def returned_by(self, tag: str) -> str | None:
        """Return the value that the committed attempt of this call returned, or None if the call had no effect."""
        return f"{self.tags.index(tag) + 1} {self.entries[self.tags.index(tag)]}" if tag in self.tags else None

    def anomalies(self) -> Iterator[str]:
        for before, after in zip(self.commits, self.commits[1:], strict=False):
            if after.entries[: len(before.entries)] != before.entries or after.cursor < before.cursor:
                yield f"state: the commit of {self.session} at {after.place} does not follow the one before"
        for seq in self.calls:
            yield from (f"{kind}: call {seq} to {self.session} {text}" for kind, text in self._anomalies_of_call(seq))
        called = [call.tag for call in self.calls.values() if call.kind != SCHEDULE and call.tag in self.tags]
        if called != [tag for tag in self.tags if tag in called]:
            yield f"order: {self.session} got {called}, but ran {self.tags}"
        yield from self._missing_results()

    def _anomalies_of_call(self, seq: int) -> Iterator[tuple[str, str]]:
        (kind, method, tag), commit, result = self.calls[seq], self.handled_by[seq], self.result_of(seq)
        if commit is None:
            yield "stuck", "was never handled"
        elif kind != SCHEDULE:
            must_fail = seq in self.skipped or method in ALWAYS_FAILS or self.was_given_up(seq)
            allowed = (0,) if must_fail else (0, 1) if method in MAY_FAIL else (1,)
            if self.tags.count(tag) not in allowed:
                yield "count", f"took effect {self.tags.count(tag)} times"
            if (result is not None) != (kind == CALL and seq not in self.skipped):
                yield "result", f"has the result {result!r} in the commit that handled it"
            elif result is not None and (_unpack(result[1:]) if result[0] == 0 else None) != self.returned_by(tag):
                yield "result", f"has the result {result!r}, but the state implies {self.returned_by(tag)!r}"
            if tag in self.tags[len(commit.entries) :]:
                yield "result", "took effect after the commit that handled it"

    def was_given_up(self, seq: int) -> bool:
        """Return whether the call failed because its workers died, and at least four workers had claimed it."""
        workers = {one.claimed_by for one in self.commits if one.cursor == seq - 1 and one.claimed_by}
        tag, result = self.calls[seq].tag, self.result_of(seq) or b""
        # A tag that ends in ">" marks a call from another actor. Its error goes to that actor's method `failed`.
        has_failed = tag not in self.tags if tag.endswith(">") else DEATHS.encode() in result
        return has_failed and len(workers) >= 4

    def _missing_results(self) -> Iterator[str]:
        """At each commit, every result so far must be in that commit or already in the archive, and must be unchanged."""
        archive = [(one.place, _unpack(one.body)) for one in self._archive]
        for commit in self.commits:
            wanted = {seq: result for seq in range(1, commit.cursor + 1) if (result := self.result_of(seq)) is not None}
            kept = [item for place, results in archive if place < commit.place for item in results.items()]
            if kept + [item for item in commit.results.items() if item not in kept] != [*wanted.items()]:
                had = [seq for seq, _ in kept]
                yield f"archive: at {commit.place}, {self.session} has {had} and {[*commit.results]} of {[*wanted]}"

    def anomalies_of_request(self, request: Any) -> Iterator[str]:
        """Check what a caller got, given its `Request`."""
        seq, call = request.seq, f"call {request.seq} to {self.session}"
        if not request.is_done:
            yield f"stuck: the caller of {call} still waits"
        if request.run is not None and seq and self.calls.get(seq) != _call(Stored((0, 0), request.run[4][0])):
            yield f"ack: {call} is not the call that was acked with this seq"
        for outcome, frames in request.seen:
            if outcome != self.result_of(seq) and not (outcome is None and request.may_not_exist):
                yield f"seen: a caller got {outcome!r} for {call}, whose result is {self.result_of(seq)!r}"
            elif outcome is not None and frames < self.handled_by[seq].place[0]:
                yield f"early: a caller got the result of {call} before its commit"


def anomalies_between(logs: Sequence[ActorLog], issued: Collection[str], beats: int) -> Iterator[str]:
    """Check that exactly the expected calls were stored and run: those of callers, actors and schedules, and the replies."""
    stored = Counter(call.tag for log in logs for call in log.calls.values())
    wanted, timed = Counter(issued), Counter[str]()
    askers = {call.tag: log for log in logs for call in log.calls.values() if call.method == "ask"}
    for log in logs:
        for seq, (kind, method, tag) in log.calls.items():
            if seq in log.skipped:
                continue
            if kind == SCHEDULE:
                timed[tag] += beats if method == "beat" else 1
            elif method == "plan" and not log.was_given_up(seq):
                timed[f"{tag}@"] += 1
            elif method == "ask" and not log.was_given_up(seq):
                wanted[f"{tag}>"] += 1
            elif tag.endswith(">") and tag[:-1] in askers:
                value = log.returned_by(tag)
                reported = [one.tag for one in askers[tag[:-1]].calls.values() if one.method == "failed"]
                # The last of four workers may have survived, and then the method has raised its own error.
                errors = [one for one in reported if f" {tag}#" in one]
                errors += [one for one in reported if DEATHS in one and log.was_given_up(seq)]
                wanted[f"replied {value}" if value else errors[0] if errors else f"failed {tag}"] += 1
    if stored != wanted:
        yield f"messages: missing {[*(wanted - stored)]}, unexpected {[*(stored - wanted)]}"
    direct = {call.tag for log in logs for call in log.calls.values() if call.kind != SCHEDULE}
    ran = Counter(tag for log in logs for tag in log.tags if tag not in direct)
    if ran != timed:
        yield f"schedules: missing {[*(timed - ran)]}, unexpected {[*(ran - timed)]}"
