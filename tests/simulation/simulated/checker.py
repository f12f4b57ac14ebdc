"""The simulation's checker: it compares a history with the bytes on three disks, and reports violations of the guarantees.

It has its own frame parser and shares no code with the product. An anomaly is a line that starts with its kind: lost,
duplicated, reordered, gap, sender order, real time, two answers, readers, given up, resurrected, hammers, key twice, key lost,
alias, pushed, heads, skipped, twice, behind, disagree, forgotten, refused, damaged, stuck, gone, trimmed, untrimmed, hole,
begins. ``witness`` adds: not held, two commits, deposed, junk.
"""

import struct
import zlib
from collections.abc import Iterator
from fnmatch import fnmatchcase
from typing import Any, NamedTuple

import msgpack

from history_checker.batches import records_in

BODY_BYTES_MAX = 64
NO_FACTS = {
    "opened", "followed", "subscribed", "pushed", "heads", "begun", "answered",
    "trim", "trim_done", "trimmed", "page", "begins",
}  # fmt: skip
HEADER = "<IBBHQIQQIIIQII"
THIN = 32  # The flag of a compacted frame.


KEY_HONOURED_US = 600_000


class Placed(NamedTuple):
    """A stored message and its position in the log."""

    session: str
    seq: int
    sender_id: str
    n: int
    body: bytes | None  # None if the body was compacted.


class Log(NamedTuple):
    """A log's contents in order. `aliases` holds the sender numbers that resolve to an existing seq."""

    placed: list[Placed]
    skipped: set[tuple[str, str, int]]
    aliases: dict[tuple[str, str, int], int]
    wrong: list[str]
    keys: dict[tuple[str, str, int], str]  # (session, sender_id, n) -> idempotency key
    old: set[tuple[str, str, int]]  # Numbers of trimmed messages whose keys may have expired.
    begins: dict[str, int]  # session -> first untrimmed seq, or the next seq if all are trimmed


def read_log(frames: list[bytes]) -> Log:
    """Parse a log into its messages and skipped numbers, and report errors in its bytes or keys."""
    log = Log([], set(), {}, [], {}, set(), {})
    placed, skipped, aliases, wrong, its_key, _, _ = log
    gone_at: dict[tuple[str, str, int], int] = {}
    now_us = 0
    runs: dict[str, list[tuple[int, int, int, bool]]] = {}  # session -> (frame, first seq, last seq, compacted)
    before_seq: dict[str, int] = {}
    gone_upto: dict[str, int] = {}  # Expired keys of compacted messages are not kept.
    expiries: list[list[Any]] = []  # The rules of each low watermark.
    keys: dict[tuple[str, str], tuple[int, int]] = {}  # (session, key) -> (seq, time) of its newest message
    times: dict[tuple[str, int], int] = {}  # The log time of each keyed message.
    over: set[tuple[str, int]] = set()
    jumps: list[list[int]] = []
    for index, thin, payload in _payloads(frames, wrong):
        for record in records_in(msgpack.unpackb(payload)):
            if record[0] in (2, 4, 5, 13):  # Skips, low watermarks and trims also carry the log time (seed 4506).
                now_us = record[-1]
            if record[0] in (4, 13):
                expiries.append([["*", record[1], 0]] if record[0] == 4 else record[1])
                wrong += [f"trimmed: frame {index} expires frame {upto}" for _, upto, _ in expiries[-1] if upto >= index]
            elif record[0] == 8:
                # A clock jump that reaches into the past does not revive a key that had already expired (seeds 15131, 19625).
                over.update(at for at, stored_us in times.items() if _age_us(jumps, stored_us, now_us) >= KEY_HONOURED_US)
                _, jumps, now_us = record
            elif record[0] == 5:
                before_seq[record[1]] = max(record[2], before_seq.get(record[1], 1))
            elif record[0] == 7:
                _, session, sender_id, first_n, first_seq, now_us, count, keyed = record
                if not thin:
                    wrong.append(f"gone: frame {index} is not compacted, but lacks {first_seq} of {session}")
                placed += [Placed(session, first_seq + k, sender_id, first_n + k, None) for k in range(count)]
                runs.setdefault(session, []).append((index, first_seq, first_seq + count - 1, True))
                gone_upto[session] = first_seq + count - 1
                gone_at |= {(session, sender_id, first_n + k): now_us for k in range(count)}
                for k, key, _ in keyed:
                    its_key[session, sender_id, first_n + k] = key
                    keys[session, key] = first_seq + k, now_us
                    times[session, first_seq + k] = now_us
            elif record[0] in (1, 6):
                _, session, sender_id, first_n, first_seq, now_us, _, bodies, *its_keys = record
                placed += [Placed(session, first_seq + k, sender_id, first_n + k, body) for k, body in enumerate(bodies)]
                runs.setdefault(session, []).append((index, first_seq, first_seq + len(bodies) - 1, False))
                for k, key in enumerate(its_keys[0] if its_keys else ()):
                    seq, before_us = keys.get((session, key), (0, 0))
                    if seq and (session, seq) not in over and _age_us(jumps, before_us, now_us) < KEY_HONOURED_US:
                        wrong.append(f"key twice: {key} of {session} is at {seq} and at {first_seq + k}")
                    if key is not None:
                        its_key[session, sender_id, first_n + k] = key
                        keys[session, key] = first_seq + k, now_us
                        times[session, first_seq + k] = now_us
            elif record[0] == 3:
                _, session, sender_id, n, seq, now_us, _ = record
                if (session, sender_id, n) in aliases:
                    wrong.append(f"duplicated: {session} {sender_id} {n} is used twice")
                honoured = _age_us(jumps, times.get((session, seq), -KEY_HONOURED_US), now_us) < KEY_HONOURED_US
                if not honoured and seq > gone_upto.get(session, 0):
                    wrong.append(f"alias: {n} of {sender_id} stands for {seq} of {session}, whose key is not honoured")
                aliases[session, sender_id, n] = seq
            else:
                skipped.add((record[1], record[2], record[3]))
    log.old.update(number for number, stored_us in gone_at.items() if _age_us(jumps, stored_us, now_us) >= KEY_HONOURED_US)
    _find_beginnings(log, runs, before_seq, expiries)
    return log


def _payloads(frames: list[bytes], wrong: list[str]) -> Iterator[tuple[int, bool, bytes]]:
    """Yield each frame's index, whether it is compacted, and its encoded records."""
    before = 0
    for index, frame in enumerate(frames, 1):
        outer = struct.unpack_from(HEADER, frame)
        payload = frame[64 : 64 + outer[10]]
        if zlib.crc32(frame[:60]) != outer[13] or zlib.crc32(payload) != outer[12]:
            wrong.append(f"damaged: frame {index}'s bytes")
        thin = outer[3] == THIN
        head, payload = (payload[:64], payload[64:]) if thin else (frame[:64], payload)
        fields = struct.unpack_from(HEADER, head)
        own_index, prev_crc, header_crc = fields[7], fields[8], fields[13]
        if own_index != index or prev_crc != before or zlib.crc32(head[:60]) != header_crc:
            wrong.append(f"damaged: frame {index} does not chain")
        before = header_crc
        yield index, thin, payload


def _find_beginnings(
    log: Log, runs: dict[str, list[tuple[int, int, int, bool]]], before_seq: dict[str, int], expiries: list[list[Any]]
) -> None:
    """Record each session's first untrimmed seq, and report messages that were compacted without a trim."""
    _, _, _, wrong, _, _, begins = log
    for session, its_runs in runs.items():
        begin = before_seq.get(session, 1)
        for rules in expiries:
            _, upto, kept = next((rule for rule in rules if fnmatchcase(session, rule[0])), ("", 0, 0))
            begin = max([begin, *(last + 1 - kept for index, _, last, _ in its_runs if index <= upto)])
        for index, first, last, gone in its_runs:
            if gone and last >= begin:
                wrong.append(f"gone: {first} of {session} in frame {index}: it is trimmed only below {begin}")
        begins[session] = begin


def _age_us(jumps: list[list[int]], stored_us: int, now_us: int) -> int:
    """Return the µs elapsed between two log times, excluding clock jumps."""
    return now_us - stored_us - sum(max(0, min(to_us, now_us) - max(from_us, stored_us)) for from_us, to_us in jumps)


def together(logs: list[list[bytes]]) -> list[bytes]:
    """Return the frames of the longest log, each in the least compacted form that any store has."""
    longest = max(logs, key=len)
    return [max((log[k] for log in logs if k < len(log)), key=len) for k in range(len(longest))]


def _its_crc(frame: bytes) -> bytes:
    return frame[124:128] if frame[6] == THIN else frame[60:64]


def check_run(history: list[tuple[Any, ...]], logs: dict[str, list[bytes]], still_unacked: int) -> list[str]:
    """Return all anomalies, worst first. An empty list means that the run passed."""
    found: list[str] = []
    name, frames = max(logs.items(), key=lambda item: len(item[1]))
    crcs = [*map(_its_crc, frames)]
    for other, theirs in logs.items():
        if [*map(_its_crc, theirs)] != crcs[: len(theirs)] or len(frames) - len(theirs) > 1:
            found.append(f"disagree: {other} holds a different log from {name}")
        its = read_log(theirs)
        found += [f"{one} ({other})" for one in [*its.wrong, *_check_keys(history, its)]]
    log = read_log(together([*logs.values()]))
    placed, skipped, aliases, wrong, _, _, begins = log
    found += wrong
    by_number: dict[tuple[str, str, int], Placed] = {}
    by_seq: dict[tuple[str, int], Placed] = {}
    last_seq: dict[str, int] = {}
    last_n: dict[tuple[str, str], int] = {}
    for message in placed:
        number = (message.session, message.sender_id, message.n)
        if number in by_number or number in skipped or number in aliases:
            found.append(f"duplicated: {number} at {message.seq}")
        by_number[number] = by_seq[message.session, message.seq] = message
        if message.seq != last_seq.get(message.session, 0) + 1:
            found.append(f"gap: {message.session} has {message.seq} after {last_seq.get(message.session, 0)}")
        last_seq[message.session] = message.seq
        key = (message.session, message.sender_id)
        if message.n <= last_n.get(key, 0):
            found.append(f"sender order: {number} after {last_n[key]}")
        last_n[key] = message.n
    found += _check_posted_order(history, placed)
    found += _check_facts(history, by_number, by_seq, log)
    found += _check_readers(history, last_seq, begins)
    found += _check_trims(history, log)
    found += _check_real_time(history, by_number)
    found += _check_attempts(history)
    if still_unacked:
        found.append(f"stuck: {still_unacked} messages were never answered")
    return found


def _check_posted_order(history: list[tuple[Any, ...]], placed: list[Placed]) -> list[str]:
    """Check that each session has one outbox's messages in the order of the calls, regardless of their senders."""
    calls = {(fact[1], fact[0], fact[2]): at for at, (kind, _, *fact) in enumerate(history) if kind == "handed"}
    found: list[str] = []
    latest: dict[tuple[str, str], int] = {}
    for message in placed:
        if (at := calls.get((message.session, message.sender_id, message.n))) is not None:
            outbox_id = message.sender_id.rsplit("/", 1)[0].partition("-")[0]  # A client's senders begin with its name.
            if at < latest.get((message.session, outbox_id), 0):
                found.append(f"sender order: {message.seq} of {message.session} was posted before an earlier message")
            latest[message.session, outbox_id] = at
    return found


def _check_facts(
    history: list[tuple[Any, ...]],
    by_number: dict[tuple[str, str, int], Placed],
    by_seq: dict[tuple[str, int], Placed],
    log: Log,
) -> list[str]:
    """Check each send outcome and each delivered message against the final contents of the disks."""
    found: list[str] = []
    bodies: dict[tuple[str, str, int], bytes] = {}
    skipped, aliases = log.skipped, log.aliases
    may_end: set[tuple[str, str, int]] = set()  # Messages that had a deadline or were cancelled.
    given_up: set[tuple[str, str, int]] = set()  # Messages reported to their sender as given up.
    for kind, _, *fact in history:
        if kind == "handed":
            sender_id, session, n, body = fact
            bodies[session, sender_id, n] = body
            may_end.discard((session, sender_id, n))
        elif kind == "keyed":
            may_end.add((fact[1], fact[0], fact[2]))  # Another message may already have its key.
        elif kind == "key_taken":
            number = (fact[1], fact[0], fact[2])
            if number in by_number or number not in may_end:
                found.append(f"refused: {fact}")
        elif kind in ("may_end", "submitted", "given_up"):
            number = (fact[1], fact[0], fact[2])
            if kind == "may_end":
                may_end.add(number)
            elif kind == "submitted" and number in given_up:
                found.append(f"resurrected: {number} was given up, but was sent")
            elif kind == "given_up":
                given_up.add(number)
                if number not in may_end:
                    found.append(f"given up: {number} had no deadline")
                elif not fact[3] and number in by_number:
                    found.append(f"given up: {number} is stored, but was reported as not stored")
        elif kind in ("acked", "told"):
            sender_id, session, n, seq = fact
            number = (session, sender_id, n)
            there = by_number.get(number)
            if seq == 0:
                if (len(bodies[number]) <= BODY_BYTES_MAX and number not in may_end) or number not in skipped:
                    found.append(f"lost: {number} was answered with a skip")
            elif number in aliases:
                original = by_seq.get((session, seq))
                if aliases[number] != seq or original is None or original.body not in (None, bodies[number]):
                    found.append(f"alias: {number} was acked at {seq}, and stands for {aliases[number]}")
            elif there is None:
                found.append(f"lost: {number} was acked at {seq}")
            elif there.seq != seq:
                found.append(f"two answers: {number} was acked at {seq} and is at {there.seq}")
            elif there.body not in (None, bodies[number]):
                found.append(f"reordered: {number} has another body at {seq}")
        elif kind in ("read", "delivered"):
            _, session, seq, sender_id, n, body = fact
            stands = by_seq.get((session, seq), Placed(session, 0, "", 0, b""))
            if stands[:4] != (session, seq, sender_id, n) or stands.body not in (None, body):
                found.append(f"readers: {session} {seq} was read as {sender_id} {n}")
        elif kind == "too_large" or (kind == "refused" and len(bodies[fact[1], fact[0], fact[2]]) > BODY_BYTES_MAX):
            sender_id, session, n, _text = fact
            if len(bodies[session, sender_id, n]) <= BODY_BYTES_MAX or (session, sender_id, n) in by_number:
                found.append(f"refused: {fact}")
        elif kind == "refused" and (fact[1], fact[0], fact[2]) in may_end & skipped:
            pass  # An earlier process gave the message up, but died before saving that.
        elif kind == "saved":
            sender_id, session, n = fact
            number = (session, sender_id, n)
            if number not in by_number and number not in skipped and number not in aliases:
                found.append(f"lost: {fact} was saved in the outbox")
        elif kind not in NO_FACTS:
            found.append(f"{kind}: {fact}")
    found += [f"lost: {number} is in the log but was never sent" for number in by_number if number not in bodies]
    return found


def _check_keys(history: list[tuple[Any, ...]], log: Log) -> list[str]:
    """Check that the log keeps each keyed message's key for as long as the key is honoured."""
    keyed: dict[tuple[str, str, int], str] = {}
    for kind, _, *fact in history:
        if kind == "handed":
            keyed.pop((fact[1], fact[0], fact[2]), None)
        elif kind == "keyed":
            keyed[fact[1], fact[0], fact[2]] = fact[3]
    there = {(one.session, one.sender_id, one.n) for one in log.placed} - log.old
    without = [number for number in keyed.keys() & there if log.keys.get(number) != keyed[number]]
    return [f"key lost: {number} is stored without {keyed[number]}" for number in sorted(without)]


def _check_trims(history: list[tuple[Any, ...]], log: Log) -> list[str]:
    """Check that readers see exactly the trimmed messages as trimmed, and that no trim is undone."""
    found: list[str] = []
    for kind, _, *fact in history:
        if kind == "page":
            name, session, after, first, trimmed = fact
            if not trimmed and first != after + 1:
                found.append(f"hole: {name} asked for what follows {after} of {session}, and got {first}")
            elif trimmed and not after + 1 < first <= log.begins.get(session, 1):
                found.append(f"trimmed: {name} was told that {session} begins at {first}, asking after {after}")
        elif kind == "trim_done" and fact[1] > log.begins.get(fact[0], 1):
            found.append(f"untrimmed: {fact[0]} was trimmed below {fact[1]}, and begins at {log.begins.get(fact[0], 1)}")
        elif kind == "begins" and fact[1] != log.begins.get(fact[0], 1):
            found.append(f"begins: {fact[0]} is said to begin at {fact[1]}, and begins at {log.begins.get(fact[0], 1)}")
    return found


def _check_readers(history: list[tuple[Any, ...]], last_seq: dict[str, int], begins: dict[str, int]) -> list[str]:
    """Check that each reader gets each seq once and in order, and resumes at its cursor after a crash."""
    found: list[str] = []
    at: dict[tuple[str, str], int] = {}
    reached: dict[tuple[str, str], int] = {}
    pushed: dict[tuple[str, str], tuple[int, int]] = {}
    for kind, _, *fact in history:
        if kind == "opened":
            name, session, after = fact
            if after > reached.get((name, session), 0):
                found.append(
                    f"skipped: the cursor of {name} in {session} is at {after}, {reached.get((name, session), 0)} was read"
                )
            at[name, session] = after
            pushed.pop((name, session), None)
        elif kind == "subscribed":
            name, number, session, after = fact
            pushed[name, session] = (number, after)
        elif kind == "pushed":
            name, number, session, first_seq, count = fact
            known = pushed[name, session]
            if number != known[0] or first_seq != known[1] + 1:
                found.append(f"pushed: {name} was sent {first_seq} of {session} after {known[1]}")
            pushed[name, session] = (number, first_seq + count - 1)
        elif kind == "delivered":
            name, session, seq, *_ = fact
            before = at[name, session]
            if seq != before + 1:
                found.append(f"{'skipped' if seq > before else 'twice'}: {name} was given {seq} of {session} after {before}")
            at[name, session] = seq
            reached[name, session] = max(seq, reached.get((name, session), 0))
        elif kind == "trimmed":
            name, session, first = fact
            if not at[name, session] + 1 < first <= begins.get(session, 1):
                found.append(
                    f"trimmed: {name} was told that {session} begins at {first}, and had read up to {at[name, session]}"
                )
            at[name, session] = first - 1
            reached[name, session] = max(first - 1, reached.get((name, session), 0))
        elif kind == "heads":
            name, session, acked, head = fact
            if not acked <= head <= last_seq.get(session, 0):
                found.append(
                    f"heads: {name} was told {head} of {session}: {acked} was acked to it, {last_seq.get(session, 0)} is stored"
                )
        elif kind == "followed":
            name, session, last = fact
            if last < last_seq.get(session, 0):
                found.append(f"behind: {name} has read {session} up to {last} of {last_seq[session]}")
    return found


def _check_attempts(history: list[tuple[Any, ...]]) -> list[str]:
    """Check the reconnect rate during an outage: at most 15 attempts in the first 0.73 s, then two per second."""
    found: list[str] = []
    begun: dict[str, list[int]] = {}
    for kind, now, *fact in history:
        if kind in ("answered", "opened"):
            begun.pop(fact[0], None)
        elif kind == "begun":
            tried = begun.setdefault(fact[0], [])
            tried.append(now)
            if len(tried) > 15 + max(0.0, 2 * ((now - tried[0]) / 1000 - 0.73)):
                found.append(f"hammers: {fact[0]} began {len(tried)} connections in {now - tried[0]} ms without a response")
    return found


def _check_real_time(history: list[tuple[Any, ...]], by_number: dict[tuple[str, str, int], Placed]) -> list[str]:
    """Check that a message enqueued after an ack is stored after the acked message. The history is in time order."""
    found: list[str] = []
    acked_upto: dict[str, int] = {}
    handed_after: dict[tuple[str, str, int], int] = {}
    for kind, _, *fact in history:
        if kind == "handed":
            sender_id, session, n, _body = fact
            handed_after[session, sender_id, n] = acked_upto.get(session, 0)
        elif kind == "acked":
            _, session, _, seq = fact
            acked_upto[session] = max(acked_upto.get(session, 0), seq)
    for number, after in handed_after.items():
        if number in by_number and by_number[number].seq <= after:
            found.append(f"real time: {number} is at {by_number[number].seq}, enqueued after {after} was acked")
    return found
