"""The benchmarks' checker detects every kind of anomaly in acks and histories, and reports none for a correct run."""

from collections.abc import Callable

import pytest

from trilogue.bench.load.checker import EXAMPLES_MAX, Acks, Anomalies, Ledger, rows_of
from trilogue.bench.load.handlers import verify_state
from trilogue.bench.load.workload import at_random
from trilogue.client import Ack, Message

WORKLOAD = at_random(5, 1, 32, seed=1)
Change = Callable[[list[Ack], list[Message]], None]


def run() -> tuple[list[Ack], list[Message]]:
    """Return the acks, in submission order, and the history of a correct run."""
    acks = [Ack("session-0", seq, "bench", "bench/id", seq, 3, 1, False) for seq in range(1, 6)]
    bodies = WORKLOAD.bodies(range(5))
    return acks, [Message(ack.session, ack.seq, ack.sender, ack.sender_id, ack.n, bodies[ack.seq - 1], 0, 0) for ack in acks]


def anomalies(acks: list[Ack], history: list[Message]) -> Anomalies:
    told = Acks(WORKLOAD, copies=3)
    told.add(acks)
    verdict = told.check_order()
    reading = Ledger(WORKLOAD, 5, verdict, told).checker(0)
    reading.take(rows_of(history[:3]))
    reading.take(rows_of(history[3:]))
    reading.end()
    return verdict


def counts(verdict: Anomalies) -> tuple[int, int, int]:
    return verdict.lost, verdict.duplicated, verdict.reordered


def test_correct_run_has_no_anomalies() -> None:
    assert anomalies(*run()) == Anomalies()


def swap_two(acks: list[Ack], history: list[Message]) -> None:
    acks[2], acks[3] = acks[2]._replace(seq=4), acks[3]._replace(seq=3)
    history[2], history[3] = history[3]._replace(seq=3), history[2]._replace(seq=4)


@pytest.mark.parametrize(
    ("change", "found"),
    [
        pytest.param(lambda _, history: history.pop(), (1, 0, 0), id="the last one cannot be read back"),
        pytest.param(lambda _, history: history.pop(2), (1, 0, 0), id="one in the middle cannot be read back"),
        pytest.param(lambda _, history: history.clear(), (5, 0, 0), id="nothing can be read back"),
        pytest.param(lambda _, history: history.append(history[3]._replace(seq=6)), (0, 1, 0), id="one is stored twice"),
        pytest.param(lambda _, history: history.insert(3, history[2]), (0, 1, 0), id="one seq is read twice"),
        pytest.param(lambda _, history: history.reverse(), (0, 0, 4), id="everything comes backwards"),
        pytest.param(swap_two, (0, 0, 1), id="two messages are swapped"),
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
        ({"copies": 2}, "lost"),
        ({"session": "another"}, "lost"),
        ({"sender": "mallory"}, "lost"),
        ({"seq": 3}, "duplicated"),  # two messages share seq 3
        ({"seq": 9}, "reordered"),  # no message has seqs 6 to 8
        ({"n": 3}, "reordered"),
    ],
)
def test_inconsistent_ack_is_detected(other: dict[str, object], kind: str) -> None:
    acks, history = run()
    acks[3] = acks[3]._replace(**other)  # type: ignore[arg-type]
    assert getattr(anomalies(acks, history), kind) >= 1


@pytest.mark.parametrize("other", [{"n": 9}, {"n": 2, "sender_id": "bench/new"}])
def test_a_senders_numbers_may_have_gaps_and_begin_again_under_a_new_id(other: dict[str, object]) -> None:
    acks, history = run()
    acks[4], history[4] = acks[4]._replace(**other), history[4]._replace(**other)  # type: ignore[arg-type]
    assert anomalies(acks, history) == Anomalies()


def test_combined_check_results_sum_their_counts_and_limit_their_examples() -> None:
    total = Anomalies()
    for _ in range(2 * EXAMPLES_MAX):
        total.add(anomalies(run()[0], []))
    assert counts(total) == (10 * EXAMPLES_MAX, 0, 0)
    assert len(total.examples) == EXAMPLES_MAX


@pytest.mark.parametrize(("order", "found"), [([0, 1, 2, 3, 4], (0, 0, 0)), ([0, 1, 3, 4], (1, 0, 0))])
def test_without_acks_the_messages_are_expected_in_submission_order(order: list[int], found: tuple[int, int, int]) -> None:
    reading = Ledger(WORKLOAD, 5, verdict := Anomalies()).checker(0)
    reading.take(rows_of([run()[1][k] for k in order]))
    reading.end()
    assert counts(verdict) == found


@pytest.mark.parametrize(
    ("count", "crc", "found"), [(5, 7, (0, 0, 0)), (3, 1, (2, 0, 0)), (6, 1, (0, 1, 0)), (5, 1, (0, 0, 1))]
)
def test_handler_state_that_does_not_match_its_messages_is_detected(count: int, crc: int, found: tuple[int, int, int]) -> None:
    verify_state("s", {"count": count, "crc": crc}, 5, 7, verdict := Anomalies())
    assert (verdict.lost, verdict.duplicated, verdict.reordered) == found
