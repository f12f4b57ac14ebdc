"""Synthetic workloads are determined by the seed, and conversation files are validated line by line."""

import gzip
import json
from collections import defaultdict
from itertools import pairwise
from pathlib import Path

import numpy as np
import pytest

from trilogue.actors.protocol.errors import UsageError
from trilogue.actors.protocol.ids import partition_of
from trilogue.bench import limits
from trilogue.bench.load.workload import at_random, conversation_workload, in_rounds, over_partitions, read_conversation

CONVERSATION = Path(__file__).parents[2] / "data" / "conversation.jsonl"
GOOD = {"session": "room", "sender": "Amélie", "sent_at": 1, "text": "hello ☕"}


def test_messages_are_determined_by_the_seed() -> None:
    one, two, other = (list(at_random(1000, 16, 64, seed).items(0, 1000)) for seed in (7, 7, 8))
    assert one == two != other
    assert {session for session, _, _ in one} == {f"session-{k}" for k in range(16)}


@pytest.mark.parametrize("body_bytes", [8, 9, 256, 5000])
def test_bodies_are_unique_and_have_the_requested_size(body_bytes: int) -> None:
    bodies = at_random(10_000, 4, body_bytes, seed=1).bodies(range(10_000))
    assert len(set(bodies)) == 10_000
    assert {len(body) for body in bodies} == {body_bytes}


def test_round_based_workload_never_sends_to_one_session_twice_in_a_row() -> None:
    sessions = 5 * limits.ROUND_SESSIONS // 2
    order = in_rounds(3, sessions, 32, seed=1).order.tolist()
    assert sorted(order) == sorted([*range(sessions)] * 3)
    assert all(one != other for one, other in pairwise(order))


def test_per_partition_workload_cycles_through_the_partitions_indefinitely() -> None:
    sessions, _ = over_partitions(4, 10, 32, seed=1).addressing(0, 100)
    assert len(set(sessions)) == 12
    assert [partition_of(session, 4) for session in sessions] == [0, 1, 2, 3] * 25


def test_conversation_workload_matches_the_file(tmp_path: Path) -> None:
    lines = read_conversation(CONVERSATION)
    assert any(not line.text for line in lines), "an empty text is a message, too"
    wanted = [(f"p/{line.session}", line.text.encode(), line.sender) for line in lines]
    assert list(conversation_workload(lines, "p/").items(0, len(lines))) == wanted
    packed = tmp_path / "conversation.jsonl.gz"
    packed.write_bytes(gzip.compress(CONVERSATION.read_bytes()))
    assert read_conversation(packed) == lines


@pytest.mark.parametrize(
    ("bad", "why"),
    [
        (b"{", "Invalid JSON"),
        (b"\xff\xfe", "not valid UTF-8"),
        (b"[1, 2]", "object"),
        (json.dumps({k: v for k, v in GOOD.items() if k != "text"}).encode(), "'text': Field required"),
        (json.dumps(GOOD | {"text": 5}).encode(), "'text': .* string"),
        (json.dumps(GOOD | {"sent_at": "noon"}).encode(), "'sent_at': .* integer"),
        (json.dumps(GOOD | {"sent_at": True}).encode(), "'sent_at': .* integer"),
        (json.dumps(GOOD | {"session": ""}).encode(), "'session': .* is empty"),
        (json.dumps(GOOD | {"sender": "a\nb"}).encode(), "'sender': .*control character"),
        (json.dumps(GOOD | {"text": "\ud800"}).encode(), "surrogate|hex escape|Invalid JSON"),
        (json.dumps(GOOD | {"text": "x" * (2 << 20) + "y"}).encode(), "2097153 bytes"),
    ],
)
def test_error_for_an_invalid_line_includes_the_line_number(bad: bytes, why: str, tmp_path: Path) -> None:
    good, file = json.dumps(GOOD).encode(), tmp_path / "talk.jsonl"
    file.write_bytes(b"\n".join([good, b"", bad, good]))
    with pytest.raises(UsageError, match=rf"^talk\.jsonl line 3: .*({why})") as caught:
        read_conversation(file)
    assert "\n" not in str(caught.value)


def test_files_that_cannot_be_read_are_refused(tmp_path: Path) -> None:
    empty, torn = tmp_path / "empty.jsonl", tmp_path / "torn.jsonl.gz"
    empty.write_text("\n\n")
    torn.write_bytes(gzip.compress(CONVERSATION.read_bytes())[:-40])
    reasons = defaultdict(str, {empty: "holds no message", tmp_path / "nowhere": "does not exist"})
    for path in (empty, torn, tmp_path, tmp_path / "nowhere"):
        with pytest.raises(UsageError, match=reasons[path] or "cannot be read"):
            read_conversation(path)


def test_sender_lookup_is_fast_for_a_very_large_message_number() -> None:
    """With `take(mode="wrap")` this would take hours."""
    assert at_random(10, 2, 32, seed=1).senders(np.array([10**15])) == ["bench"]
