"""The benchmarks' checker detects every kind of anomaly in acks and histories, and reports none for a correct run."""

from collections.abc import Callable

import pyarrow as pa
import pytest

from trilogue.bench.load.checker import EXAMPLES_MAX, Acks, Anomalies, Ledger, ReadChecker, rows_of
from trilogue.bench.load.workload import Line, at_random, conversation_workload
from trilogue.bench.scenarios.loads.bulk_reads import compare
from trilogue.bench.scenarios.loads.handlers import verify_state
from trilogue.client import Ack, Message

SAID = [("alice", 1), ("bob", 1), ("alice", 2), ("alice", 3), ("bob", 2)]  # (sender, the sender's message number)
WORKLOAD = conversation_workload([Line(session="room", sender=sender, sent_at=0, text=f"{sender} {n}") for sender, n in SAID])
Change = Callable[[list[Ack], list[Message]], None]


def run() -> tuple[list[Ack], list[Message]]:
    """Return the acks, in submission order, and the history of a correct run."""
    acks = [Ack("room", seq, sender, f"{sender}/id", n, 3, 1, False) for seq, (sender, n) in enumerate(SAID, 1)]
    return acks, [
        Message("room", ack.seq, ack.sender, ack.sender_id, ack.n, f"{ack.sender} {ack.n}".encode(), 0, 0) for ack in acks
    ]


def anomalies(acks: list[Ack], history: list[Message]) -> Anomalies:
    told = Acks(WORKLOAD, copies=3)
    told.add(acks)
    verdict = told.check_order()
    reading = ReadChecker(Ledger(WORKLOAD, len(SAID), told).session(0), verdict)
    reading.take(rows_of(history[:3]))
    reading.take(rows_of(history[3:]))
    reading.end()
    return verdict


def counts(verdict: Anomalies) -> tuple[int, int, int]:
    return verdict.lost, verdict.duplicated, verdict.reordered


def test_correct_run_has_no_anomalies() -> None:
    assert anomalies(*run()) == Anomalies()


def test_messages_of_different_senders_may_be_stored_in_any_order() -> None:
    acks, history = run()
    acks[0], acks[1] = acks[0]._replace(seq=2), acks[1]._replace(seq=1)
    history[0], history[1] = history[1]._replace(seq=1), history[0]._replace(seq=2)
    assert anomalies(acks, history) == Anomalies()


def swap_two_of_alice(acks: list[Ack], history: list[Message]) -> None:
    acks[2], acks[3] = acks[2]._replace(seq=4), acks[3]._replace(seq=3)
    history[2], history[3] = history[3]._replace(seq=3), history[2]._replace(seq=4)


@pytest.mark.parametrize(
    ("change", "found"),
    [
        pytest.param(lambda _, history: history.pop(), (1, 0, 0), id="the last one cannot be read back (G2)"),
        pytest.param(lambda _, history: history.pop(2), (1, 0, 0), id="one in the middle cannot be read back (G2)"),
        pytest.param(lambda _, history: history.clear(), (5, 0, 0), id="nothing can be read back (G2)"),
        pytest.param(lambda _, history: history.append(history[3]._replace(seq=6)), (0, 1, 0), id="one is stored twice (G5)"),
        pytest.param(lambda _, history: history.insert(3, history[2]), (0, 1, 0), id="one seq is read twice (G3)"),
        pytest.param(lambda _, history: history.reverse(), (0, 0, 4), id="everything comes backwards (G3)"),
        pytest.param(swap_two_of_alice, (0, 0, 1), id="two messages of one sender are swapped (G4)"),
    ],
)
def test_lost_duplicated_and_reordered_messages_are_counted(change: Change, found: tuple[int, int, int]) -> None:
    acks, history = run()
    change(acks, history)
    assert counts(anomalies(acks, history)) == found


@pytest.mark.parametrize("other", [{"body": b"something else"}, {"sender": "eve"}, {"n": 7}])
@pytest.mark.guarantee("G2")
def test_different_message_at_the_acked_seq_counts_as_lost(other: dict[str, object]) -> None:
    acks, history = run()
    history[4] = history[4]._replace(**other)  # type: ignore[arg-type]
    assert counts(anomalies(acks, history)) == (1, 0, 0)


@pytest.mark.parametrize(
    ("other", "kind"),
    [
        ({"copies": 2}, "lost"),  # G1
        ({"session": "another"}, "lost"),
        ({"sender": "mallory"}, "lost"),
        ({"seq": 3}, "duplicated"),  # two messages share seq 3
        ({"seq": 9}, "reordered"),  # no message has seqs 6 to 8
        ({"n": 5}, "reordered"),
    ],
)
def test_inconsistent_ack_is_detected(other: dict[str, object], kind: str) -> None:
    acks, history = run()
    acks[3] = acks[3]._replace(**other)  # type: ignore[arg-type]
    assert getattr(anomalies(acks, history), kind) >= 1


def test_sender_numbering_may_restart_at_one() -> None:
    acks, history = run()
    acks[3], history[3] = acks[3]._replace(n=1), history[3]._replace(n=1)
    assert anomalies(acks, history) == Anomalies()


def test_combined_check_results_sum_their_counts_and_limit_their_examples() -> None:
    total = Anomalies()
    for _ in range(2 * EXAMPLES_MAX):
        total.add(anomalies(run()[0], []))
    assert counts(total) == (10 * EXAMPLES_MAX, 0, 0)
    assert len(total.examples) == EXAMPLES_MAX


def test_table_is_checked_like_a_history() -> None:
    """Without acks, one client's messages are expected in submission order."""
    workload = at_random(30, 1, 32, seed=1)
    expected = Ledger(workload, 30).session(0)
    seqs, senders, ns, bodies = expected.rows(0, 30)
    table = pa.table({"seq": seqs, "sender": senders, "n": ns, "body": bodies})
    whole, short = Anomalies(), Anomalies()
    compare(expected, table.to_batches(7), whole)
    compare(expected, pa.concat_tables([table.slice(0, 10), table.slice(11)]).to_batches(), short)
    assert (counts(whole), counts(short)) == ((0, 0, 0), (1, 0, 0))


@pytest.mark.parametrize(
    ("count", "crc", "found"), [(5, 7, (0, 0, 0)), (3, 1, (2, 0, 0)), (6, 1, (0, 1, 0)), (5, 1, (0, 0, 1))]
)
def test_handler_state_that_does_not_match_its_messages_is_detected(count: int, crc: int, found: tuple[int, int, int]) -> None:
    verify_state("s", {"count": count, "crc": crc}, 5, 7, verdict := Anomalies())
    assert (verdict.lost, verdict.duplicated, verdict.reordered) == found
