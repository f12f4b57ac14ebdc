"""The load of `bench sessions`: the first access to sessions after a restart."""

import time
from collections.abc import Sequence
from typing import NamedTuple

import numpy as np

from trilogue.bench import limits
from trilogue.bench.load.checker import Anomalies, Ledger, MessageColumns, ReadChecker, rows_of
from trilogue.bench.load.driver import LoadTarget, read_back
from trilogue.bench.load.subprocesses import Parent
from trilogue.bench.load.workload import Ints, Workload
from trilogue.client import Message


class ColdAccessReport(NamedTuple):
    """The latencies of each session's first read or first send after the restart, and the totals that were read back."""

    pages_ns: Ints
    sends_ns: Ints
    sessions: int
    messages: int
    verdict: Anomalies


async def access_cold_sessions(
    parent: Parent, target: LoadTarget, workload: Workload, filled: int, to_read: Sequence[int], also: Sequence[int]
) -> ColdAccessReport:
    """Time the first access to sessions that have not been used since the system started.

    The workload's first `filled` messages are already stored. Read the first page of each session in `to_read`. Send the
    workload's remaining messages, each to a different session. Then check the last seq of every session. Read back the messages
    only for the accessed sessions and for those listed in `also`.
    """
    verdict = Anomalies()
    pages_ns = list[int]()
    sends_ns = list[int]()
    held = np.bincount(workload.order, minlength=len(workload.names)).tolist()
    to_send = workload.order[filled:].tolist()

    def rows(page: Sequence[Message]) -> MessageColumns:
        by_columns = rows_of(page)
        # The checker expects each message's n to equal its seq. Here two clients sent the messages, and each started at n = 1.
        # So pass the seq as the n.
        return by_columns._replace(ns=by_columns.seqs)

    async with target.client() as client:
        await client.send("first", b"warm")
        ledger = Ledger(workload, filled)
        parent.enter("reading cold sessions", len(to_read))
        for session in to_read:
            expected = ledger.session(session)
            began_ns = time.monotonic_ns()
            page = await client.history(expected.name, limit=100)
            pages_ns.append(time.monotonic_ns() - began_ns)
            reading = ReadChecker(expected, verdict)
            reading.take(rows(page))
            reading.end()
            parent.done += 1
        parent.enter("sending to cold sessions", len(to_send))
        for session, (name, body, sender) in zip(to_send, workload.items(filled, workload.messages), strict=True):
            began_ns = time.monotonic_ns()
            ack = await client.send(name, body, sender=sender)
            sends_ns.append(time.monotonic_ns() - began_ns)
            if (ack.session, ack.seq, ack.copies >= target.copies) != (name, held[session], True):
                verdict.found("lost", f"{name} seq {held[session]} was acked as {ack}")
            parent.done += 1
        parent.enter("checking the heads of all sessions", len(held))
        for first in range(0, len(held), limits.HEADS_SESSIONS):
            names = workload.names[first : first + limits.HEADS_SESSIONS].tolist()
            heads = await client.heads(names)
            for name, messages in zip(names, held[first:], strict=False):
                if (head := heads[name]) != messages:
                    verdict.found("lost" if head < messages else "duplicated", f"{name} is at {head}, not {messages}")
            parent.done += len(names)
        parent.enter("reading back")
        sessions = [*to_read, *to_send, *also]
        await read_back(parent, client, Ledger(workload, workload.messages), sessions, verdict, rows)
    return ColdAccessReport(np.array(pages_ns), np.array(sends_ns), len(sessions), parent.done, verdict)
