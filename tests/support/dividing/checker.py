"""Compares what senders were told, what readers received and what the sessions hold. It imports nothing of the product.

A message is (session, seq, body). A body is "WRITER NUMBER", where each writer counts from 0 in each session.
"""

from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence

Message = tuple[str, int, str]


def anomalies_of(acked: Sequence[Message], stored: Sequence[Message], readers: Mapping[str, Sequence[Message]]) -> list[str]:
    """Return the anomalies, given that every send has ended. `stored` has each session's history, in order."""
    found = [f"lost: {one}" for one in sorted({*acked} - {*stored})]
    found += [f"foreign: {one} was never acked" for one in sorted({*stored} - {*acked})]
    found += _disorder(stored)
    whole = _by_session(stored)
    for name, messages in readers.items():
        received = _by_session(messages)
        for session in (session for session in whole | received if received[session] != whole[session]):
            seqs = [seq for _, seq, _ in received[session]]
            found.append(f"reader: {name} got the seqs {seqs} of {session}, which has {len(whole[session])} messages")
    return found


def _by_session(messages: Iterable[Message]) -> defaultdict[str, list[Message]]:
    sessions = defaultdict(list)
    for message in messages:
        sessions[message[0]].append(message)
    return sessions


def _disorder(stored: Sequence[Message]) -> Iterator[str]:
    for session, messages in _by_session(stored).items():
        counts = defaultdict(int)
        for expected_seq, (_, seq, body) in enumerate(messages, 1):
            writer, number = body.split()[:2]
            if (seq, int(number)) != (expected_seq, counts[writer]):
                yield f"order: {session} has {body!r} at seq {seq}, not number {counts[writer]} at seq {expected_seq}"
                break
            counts[writer] += 1
