"""Edits and properties in a store: indexing, compaction, restarts, and the removal of erased bodies from its files."""

from pathlib import Path
from typing import Any

import pytest

from page_rows import messages_of
from trilogue import wire
from trilogue.actors.index.disk_index import FILE, remove
from trilogue.actors.protocol.format.body_forms import BodyForm
from trilogue.actors.protocol.format.compacted_frame import header_of
from trilogue.actors.protocol.format.frames import encode_frame
from trilogue.actors.protocol.format.headers import pack_headers
from trilogue.actors.protocol.format.idempotency_keys import digest_of
from trilogue.actors.protocol.format.records import (
    CLEARED,
    EDIT,
    KEYED,
    REVISED,
    RUN,
    SKIP,
    TRIM,
    Properties,
    pack_records,
    unpack_items,
)
from trilogue.actors.protocol.ids import producer_id_of
from trilogue.actors.protocol.limits import MIB, tuned
from trilogue.actors.protocol.provenance import form_of, shown_time_us
from trilogue.actors.protocol.sequencing.conditional_writes import originals_in
from trilogue.actors.protocol.sequencing.mutations import APPEND, REPLACE, Mutation, MutationOutcome, decide
from trilogue.actors.protocol.sequencing.placements import PlacedMessage, Placement, decide_placement
from trilogue.actors.protocol.sequencing.sequencer import Sequencer
from trilogue.actors.protocol.sequencing.sequencer_events import (
    LookupResultEvent,
    MutationDecidedEffect,
    StoredSessionState,
)
from trilogue.actors.store.write_queue import record_of
from trilogue.cluster.verify.log_checker import Findings, PartitionChecker
from trilogue.wire import SessionStateQuery
from trimmed_store import ANN, FILLER, FOR_EVER, LOG_ID, Store, run

BODIES = [b"one", b"secret", b"three"]


def edit(store: Store, revision: int, seq: int, body: bytes | None) -> None:
    properties = Properties("text/plain", revision=revision)
    store.append((SKIP, "s", ANN, 3 + revision, 5), (EDIT, "s", seq, revision, 5, body), (REVISED, "s", properties, 5))
    store.append()  # The next frame marks the previous one as committed.
    store.catch_up()


def compact(store: Store) -> bytes:
    """Run compaction and return the contents of all of the store's files."""
    store.thin()
    store.journal.close_segment(store.compactor.erases_upto)
    store.thin()
    return b"".join(file.read_bytes() for file in store.directory.iterdir())


def problems(store: Store) -> list[str]:
    checker = PartitionChecker(0, 1, {"a": 1}, None, MIB, findings := Findings())
    checker.take("a", [*map(store.frame, range(1, store.places.last_index + 1))])
    return [one.kind for one in findings.problems]


@pytest.mark.parametrize("index", ["in memory", "written", "lost"])
@pytest.mark.guarantee("G5")
def test_erasure_removes_bodies_from_the_files_without_breaking_deduplication(tmp_path: Path, index: str) -> None:
    def restarted(store: Store) -> Store:
        if index == "written":
            store.write_index()
        store.close()
        if index == "lost":
            remove(tmp_path / FILE)
        return Store(tmp_path)

    store = Store(tmp_path)
    store.append((KEYED, "s", ANN, 1, 1, 5, [1] * 3, BODIES, [None, "key", None]))
    for k in range(60):
        store.append(run("other", 4 * k + 1))
    for revision, (seq, body) in enumerate([(2, b"secret, again"), (3, b"new"), (2, None)], 1):
        edit(store, revision, seq, body)
        store = restarted(store)
    assert b"secret" not in compact(store)
    assert (store.compactor.segments_compacted, store.compactor.to_erase()) == (2, set())
    for _ in range(2):
        read = [(one.body, one.edit) for found in store.runs("s", 0) for one in messages_of(found)]
        assert read == [(b"one", ""), (b"", "erased"), (b"new", "replaced")]
        originals = store.indexes.of(0).recall("s", ANN, 1, 3, store.read)
        assert [(one.seq, one.differs_from(BODIES[n - 1])) for n, one in originals_in(originals).items()] == [
            (1, False),
            (2, False),
            (3, False),
        ]
        [state] = store.indexes.of(0).states([SessionStateQuery("s", [], ["key"])], 9, MIB)[2]
        assert (state[3]["key"][2], state[5]) == (digest_of(b"secret"), Properties("text/plain", revision=3))
        assert (store.journal.damage, problems(store)) == ([], [])
        store = restarted(store)


def test_a_pending_erasure_is_carried_out_by_the_first_compaction_after_a_restart(tmp_path: Path) -> None:
    store = Store(tmp_path)
    store.append((RUN, "s", ANN, 1, 1, 5, [1] * 3, BODIES))
    edit(store, 1, 3, None)
    assert b"three" not in compact(store)
    edit(store, 2, 2, None)
    store.write_index()
    assert b"secret" in compact(store)
    assert store.compactor.to_erase() == {1}
    assert b"secret" not in compact(store.reopen())


def test_a_body_restored_by_a_backfill_is_erased_again_exactly_once(tmp_path: Path) -> None:
    store = Store(tmp_path)
    whole = store.frame(store.append((RUN, "s", ANN, 1, 1, 5, [1] * 3, BODIES)))
    edit(store, 1, 2, None)
    assert b"secret" not in repr(store.runs("s", 0)).encode()
    compact(store)
    store.found_bad(0, 1, "")
    store.fill(whole)
    for compactions in (1, 0):
        store = store.reopen()
        assert b"secret" not in compact(store)
        assert store.compactor.segments_compacted == compactions


@pytest.mark.parametrize("restart", ["no", "with summaries", "without summaries"])
@pytest.mark.parametrize("copy", ["superseded", "beyond the end", "dropped by a join"])
def test_the_second_copy_that_a_failover_leaves_is_erased_too(tmp_path: Path, copy: str, restart: str) -> None:
    store = Store(tmp_path)
    state = store.held.state.partition(0)
    in_flight = [(RUN, "s", ANN, 1, 1, 5, [1] * 3, BODIES), (RUN, "t", ANN, 1, 1, 5, [1], [b"later"])]

    def write(epoch: int, index: int, prev_crc: int, committed: int, *records: Any) -> bytes:
        frame, _ = encode_frame(
            log_id=LOG_ID, partition=0, epoch=epoch, index=index, prev_crc=prev_crc, count=len(records),
            committed_upto=committed, payload=pack_records([*records]),
        )  # fmt: skip
        state.take(header_of(frame, MIB))
        store.places.take(index, *store.journal.append([frame]))
        return frame

    def commit(*records: Any) -> None:
        for some in records, ():
            write(2, state.last_index + 1, state.last_crc, state.last_index, *some)
        store.catch_up()

    def handle(event: Any) -> None:
        *writes, _ = store.held.state.handle(event)
        store.held.stored(writes, store.journal.append([record_of(one) for one in writes]))

    for _ in range(20 if copy == "beyond the end" else 0):
        write(1, state.last_index + 1, state.last_crc, 0)
    first = write(1, state.last_index + 1, state.last_crc, 0, *in_flight)
    store.journal.close_segment(1)
    handle(wire.Fence(0, *FILLER, ""))
    if copy == "dropped by a join":
        second, crc = encode_frame(
            log_id=LOG_ID, partition=0, epoch=1, index=2, prev_crc=state.last_crc, count=0, committed_upto=0, payload=b"\x90"
        )
        handle(wire.Join(0, *FILLER, "", 1, 3, crc, []))
        store.fill(second, first)
    else:
        write(2, 1, 0, 0)
        commit(*in_flight)
    store.journal.close_segment(2)
    if restart != "no":
        store = store.reopen(summaries=restart == "with summaries")
        state = store.held.state.partition(0)
    for session, seq, text in ("s", 2, b"secret"), ("t", 1, b"later"):
        assert text in compact(store)
        commit((EDIT, session, seq, 1, 5, None), (REVISED, session, Properties(revision=1), 5))
        store.compactor.hasten_erasures(0, store.places.last_index, None, FOR_EVER)
        assert text not in compact(store)
    store = store.reopen(summaries=False)
    assert [one.body for found in store.runs("s", 0) for one in messages_of(found)] == [b"one", b"", b"three"]
    assert (store.journal.damage, problems(store)) == ([], [])


def test_trim_frees_the_space_of_edited_bodies(tmp_path: Path) -> None:
    store = Store(tmp_path)
    store.append(run("s", 1, 3))
    for revision in range(1, 200):
        edit(store, revision, 1, b"replaced".ljust(4000))
    store.append((TRIM, "s", 4, 5))
    assert compact(store).count(b"replaced") < 40


def test_verify_reports_three_kinds_of_invalid_records(tmp_path: Path) -> None:
    """They are a missing revision, a message in a closed session, and a gap in a sender's n."""
    store = Store(tmp_path)
    store.append((REVISED, "s", Properties(closed=True, revision=2), 5), run("s", 1))
    store.append((SKIP, "s", producer_id_of("ann", "p", 0), 2**32 + 1, 5), (SKIP, "s", ANN, 2**32 + 1, 5))
    assert problems(store) == ["revision", "closed", "n-gap"]


@pytest.mark.guarantee("G1", "G8")
def test_mutation_gets_its_response_only_after_its_records_are_committed() -> None:
    """All its records go into one frame."""
    sequencer = Sequencer(0, 1, tuned(frame_bytes_target=1))
    last = Mutation("s", APPEND, producer_id_of("ann", "p", 0), 1, body=b"bye", closes=True)
    [look_up] = sequencer.mutate("first", last, 5)
    assert sequencer.handle(LookupResultEvent(look_up.asked, [StoredSessionState(7, {}, True)], 5)) == []
    assert sequencer.mutate("second", last._replace(n=2), 5) == sequencer.mutate("reader", Mutation("s"), 5) == []
    assert [record[0] for record in unpack_items(pack_records(sequencer.cut_frame(1)))] == [RUN, REVISED]
    answers = [
        (one.source, one.answer.outcome, one.answer.head)
        for one in sequencer.committed(1)
        if isinstance(one, MutationDecidedEffect)
    ]
    assert answers == [
        ("first", MutationOutcome.DONE, 8),
        ("second", MutationOutcome.CLOSED, 8),
        ("reader", MutationOutcome.DONE, 8),
    ]


@pytest.mark.parametrize("index", ["kept", "lost"])
@pytest.mark.guarantee("G5")
def test_a_deletion_that_ends_inside_a_run_erases_only_the_earlier_bodies(tmp_path: Path, index: str) -> None:
    """The deleted message's key may be used again, and retries of the whole run are still recognized."""
    store = Store(tmp_path)
    store.append((KEYED, "s", ANN, 1, 1, 5, [1] * 3, BODIES, [None, "key", None]))
    store.append((TRIM, "s", 3, 5), (CLEARED, "s", Properties(after=2, revision=1), 5))
    store.append((KEYED, "s", ANN, 4, 4, 5, [1], [b"again"], ["key"]))
    store.append()
    assert b"secret" not in compact(store)
    if index == "lost":
        store.close()
        remove(tmp_path / FILE)
        store = Store(tmp_path)
    assert [one.body for found in store.runs("s", 2) for one in messages_of(found)] == [b"three", b"again"]
    originals = store.indexes.of(0).recall("s", ANN, 1, 3, store.read)
    assert [(one.seq, one.differs_from(BODIES[n - 1])) for n, one in originals_in(originals).items()] == [
        (1, False),
        (2, False),
        (3, False),
    ]
    [[_, _, _, keys, _, properties]] = store.indexes.of(0).states([SessionStateQuery("s", [], ["key"])], 9, MIB)[2]
    assert (keys["key"][0], properties.after, problems(store)) == (4, 2, [])


def test_the_forms_of_edits_outlast_compaction_and_every_state_of_the_index(tmp_path: Path) -> None:
    store, properties = Store(tmp_path), Properties()
    store.append((RUN, "s", ANN, 1, 1, 5, [5] * 6, [b"draft"] * 6))
    edits = [(1, BodyForm.TEXT), (1, BodyForm.UNKNOWN), *enumerate(BodyForm, 2), (2, None)]
    for count, (seq, form) in enumerate(edits):
        body = None if form is None else b"1"
        mutation = Mutation("s", REPLACE, producer_id_of("ann", "p", 0), count + 1, body=body, seq=seq, form=form or 0)
        result, records = decide(mutation, 6, count, properties, 5)
        properties = result.properties
        store.append(*records)
    store.append()

    def forms() -> list[BodyForm]:
        return [form_of(one.kind, one.sender_id) for one in store.runs("s", 0)]

    store.catch_up()
    assert forms() == [BodyForm.UNKNOWN, *BodyForm]
    assert b"draft" in compact(store)
    store.write_index()
    assert forms() == [BodyForm.UNKNOWN, *BodyForm]
    assert problems(store) == []
    store.close()
    remove(tmp_path / FILE)
    store = Store(tmp_path)
    assert forms() == [BodyForm.UNKNOWN, *BodyForm]
    store.close()


def test_an_imported_write_keeps_its_time_but_not_its_headers_when_it_is_erased(tmp_path: Path) -> None:
    store = Store(tmp_path)
    placed = PlacedMessage(ANN, 2, b"one", pack_headers({"name": "secret"}))
    placement = Placement("s", producer_id_of("import", "a", 0), 0, 1, [placed, *[placed._replace(headers=b"")] * 2])
    store.append(*decide_placement(placement, 0, {}, Properties(), 99, 5).records)
    edit(store, 1, 1, None)
    assert b"secret" not in compact(store)
    assert [(shown_time_us(one), one.headers) for part in store.runs("s", 0) for one in messages_of(part)] == [(2, {})] * 3
    store.close()
