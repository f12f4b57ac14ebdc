"""After any mix of appends, fences, takeovers, torn writes and restarts, replay returns what was appended."""

from collections.abc import Callable
from typing import Any

import pytest
from hypothesis import HealthCheck, settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, invariant, rule, run_state_machine_as_test

from journal_backends import Place, segment_name
from journal_harness import Store
from sizes import examples
from trilogue.actors.journal.control_records import FenceRecord

PARTITIONS = 3


class JournalMachine(RuleBasedStateMachine):
    """Drives one store against a model: the expected records, and each partition's epoch, length and commit index."""

    def __init__(self, store: Store) -> None:
        super().__init__()
        self.store = store
        self.store.open()
        self.epochs = [1] * PARTITIONS
        self.frame_epochs: list[list[int]] = [[] for _ in range(PARTITIONS)]
        self.committed = [0] * PARTITIONS
        self.incarnation = 1

    def next_frame(self, partition: int, size: int, index: int = 0) -> bytes:
        epochs = self.frame_epochs[partition]
        if index:
            del epochs[index - 1 :]
        epochs.append(self.epochs[partition])
        frame: bytes = self.store.frame(
            partition,
            epoch=self.epochs[partition],
            committed=self.committed[partition],
            body=bytes([size % 251]) * size,
            index=index,
        )
        return frame

    @rule(runs=st.lists(st.tuples(st.integers(0, PARTITIONS - 1), st.integers(0, 400)), min_size=1, max_size=6))
    def append_frames(self, runs: list[tuple[int, int]]) -> None:
        self.store.append(*[self.next_frame(partition, size) for partition, size in runs])

    @rule(partition=st.integers(0, PARTITIONS - 1), share=st.floats(0, 1))
    def commit(self, partition: int, share: float) -> None:
        last = len(self.frame_epochs[partition])
        self.committed[partition] = max(self.committed[partition], int(last * share))

    @rule(partition=st.integers(0, PARTITIONS - 1), back=st.integers(0, 3), size=st.integers(0, 50))
    def take_over(self, partition: int, back: int, size: int) -> None:
        self.epochs[partition] += 1
        epoch = self.epochs[partition]
        last = len(self.frame_epochs[partition])
        index = max(self.committed[partition], last - back) + 1
        self.store.append(
            FenceRecord(partition, epoch, f"writer-{epoch}", "127.0.0.1:1"),
            self.next_frame(partition, size, index if index <= last else 0),
        )

    @rule()
    def reopen(self) -> None:
        replayed = self.store.open()
        assert [key for key in replayed if key[0] != "incarnation"] == self.expected()
        assert [key for key in replayed if key[0] == "incarnation"] == [
            ("incarnation", k) for k in range(2, self.incarnation + 1)
        ]

    @rule(rest=st.binary(min_size=1, max_size=200))
    def crash_in_a_write(self, rest: bytes) -> None:
        last = self.store.segments
        end = max((p.offset + p.size for _, p in self.store.book if p.segment == last), default=0)
        raised = bool(end and rest.strip(b"\0") and end + len(rest) <= len(self.store.place.snapshot()[segment_name(last)]))
        if raised:
            self.store.overwrite(last, end, rest)
            self.incarnation += 1
        replayed = self.store.open()
        assert [key for key in replayed if key[0] != "incarnation"] == self.expected()
        assert self.store.opened.incarnation == self.incarnation
        if raised:
            assert replayed[-1] == ("incarnation", self.incarnation)
            # The new INCARNATION record follows the last record known to the model, so continue after it.
            self.append_frames([(0, 1)])

    def expected(self) -> list[Any]:
        keys: list[Any] = self.store.keys
        return keys

    @invariant()
    def last_frame_can_be_read(self) -> None:
        frames = [written for written in self.store.book if written.key[0] == "frame"]
        if frames:
            assert frames[-1].key[4] in self.store.opened.read(frames[-1].position)


@pytest.mark.part("core")
def test_any_history_replays_as_it_was_appended(make_store: Callable[..., Store], new_place: Callable[[], Place]) -> None:
    one = make_store()

    class Machine(JournalMachine):
        def __init__(self) -> None:
            super().__init__(type(one)(new_place(), file_bytes=2048))

        def teardown(self) -> None:
            replayed = self.store.open()
            assert [key for key in replayed if key[0] != "incarnation"] == self.expected()
            self.store.close()

    run_state_machine_as_test(
        Machine,
        settings=settings(
            max_examples=examples(60 // min(one.place.step, 10)),
            stateful_step_count=30,
            deadline=None,
            suppress_health_check=[HealthCheck.too_slow],
        ),
    )
