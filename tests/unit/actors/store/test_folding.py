"""Folding removes what remains of deleted messages, and changes no answer of a store."""

import pytest

from folding_stores import Log, Store
from page_rows import rows_of
from sizes import full_size
from trilogue import wire
from trilogue.actors.protocol.errors import Corrupt
from trilogue.actors.protocol.format.compacted_frame import header_of, payload_of_records
from trilogue.actors.protocol.format.folds import ChainFollower
from trilogue.actors.protocol.format.records import EDIT, FOLD, REVISED, Alias, Run, Skip, unpack_items
from trilogue.actors.protocol.ids import STREAMED, STREAMS
from trilogue.actors.protocol.limits import tuned
from trilogue.cluster.verify.log_checker import Findings, PartitionChecker
from trimmed_store import LOG_ID, SMALL

SENDERS = [f"{name}/{number:032x}" for number, name in enumerate(["ann", "bob", "cy"], 1)]
SESSIONS = ["room-1", "room-2", "room-" + "long" * 50, "$trilogue/commits/g/a~0", "trimmed", "kept"]


@pytest.fixture
def new_store(tmp_path):
    stores = []

    def make(**bounds):
        stores.append(Store(tmp_path / f"store-{len(stores)}", tuned(SMALL, **bounds)))
        return stores[-1]

    yield make
    for store in stores:
        store.close()


def write(log, frames, *, aliases=True):
    rng = log.rng
    for _ in range(frames):
        records = []
        for _ in range(rng.choice([0, 1, 1, 1, 3])):
            session, sender_id = rng.choices(SESSIONS, [30, 20, 5, 30, 10, 1])[0], rng.choice(SENDERS)
            is_live = len(log.bodies[session]) >= log.trimmed[session] and log.bodies[session][-1]
            match rng.choices(["run", "skip", "alias", "edit", "erase", "trim"], [40, 2, aliases, 1, 0.3, 3])[0]:
                case "skip":
                    records.append(log.skip(session, sender_id))
                case "alias" if is_live:
                    records.append(log.alias(session, sender_id))
                case "edit" | "erase" as kind if is_live:
                    records += log.edit(session, sender_id, b"new" if kind == "edit" else None)
                case "trim" if log.bodies["trimmed"]:
                    records.append(log.trim("trimmed", len(log.bodies["trimmed"]) + rng.choice([0, 1])))
                case _:
                    records.append(log.run(session, sender_id, rng.choice([1, 1, 3])))
        log.append(*records)


def seqs_of_retry(store, log, session, sender_id, first_n, last_n):
    found = {}
    while first_n <= last_n:
        for record in store.ask(wire.Recalls([(session, sender_id, first_n, last_n)]), log.last)[0]:
            if isinstance(record, Skip | Alias):
                found[record.n] = getattr(record, "seq", 0)
            else:
                messages = len(record.bodies) if isinstance(record, Run) else record.messages
                found |= {record.first_n + k: record.first_seq + k for k in range(messages)}
        first_n = max(found) + 1
    return found


def followed(store, log, position):
    """Return the (session, seq) of each message after a position, and the sessions with a gap."""
    messages, gaps = [], set()
    while position[0] < log.last:
        entries, position, _ = store.ask(wire.Scan([[*position], [["*"]], 4096, None, None], log.last, []), log.last)
        for item in rows_of(entries):
            if item.body is None:
                assert all(session != item.session for session, _ in messages)
                gaps.add(item.session)
            else:
                messages.append((item.session, item.seq))
    return messages, gaps


def check(store, log):
    for session, bodies in log.bodies.items():
        *_, [(last_seq, last_n, _, _, _, *properties)], _ = store.ask(wire.States([[session, [], []]]), log.last)
        assert last_seq == len(bodies)
        assert last_n == {sender: len(seqs) for (name, sender), seqs in log.seqs.items() if name == session and seqs}
        assert [one.revision for one in properties] == [log.revision[session]] * bool(log.revision[session])
        first = log.trimmed[session]
        if first > 1:
            assert store.ask(wire.Pages([(session, 0, 10, 1)]), log.last) == [first]
        read = []
        while page := store.ask(wire.Pages([wire.PageRange(session, first - 1 + len(read), 1000)]), log.last)[0]:
            read += page.bodies
        assert read == bodies[first - 1 :]
    for (session, sender_id), seqs in log.seqs.items():
        first_n = log.rng.choice([1, log.rng.randrange(len(seqs)) + 1])
        found = seqs_of_retry(store, log, session, sender_id, first_n, len(seqs))
        assert {n: found[n] for n in seqs if n >= first_n} == {n: seq for n, seq in seqs.items() if n >= first_n}
    for _ in range(3):  # A position may count the messages of several frames that were committed together.
        frame = log.rng.randrange(log.last)
        later = [one for one in log.visible if one[0] > frame]
        passed = log.rng.randint(0, sum(one[0] <= frame + 8 for one in later))
        messages, gaps = followed(store, log, (frame, passed))
        assert messages == [(session, seq) for _, session, seq in later[passed:] if seq >= log.trimmed[session]]
        assert gaps == {session for _, session, seq in later[passed:] if seq < log.trimmed[session]}
    assert store.indexes.rebuilds == 0


def problems_of(log, frames_by_store):
    findings = Findings()
    checker = PartitionChecker(0, 1, dict.fromkeys(frames_by_store, 1), LOG_ID, SMALL.frame_bytes_max, findings)
    for at in range(0, max(map(len, frames_by_store.values())), 50):
        for name, frames in frames_by_store.items():
            checker.take(name, frames[at : at + 50])
    checker.finish(log.last)
    return [one for one in findings.problems if one.kind != "alias"]  # The log has aliases without keys.


def spans_in(store, log):
    return [header for frame in store.frames(1, log.last) if (header := header_of(frame, len(frame))).is_span]


def fold_everything(log, store):
    log.expire(log.last)
    log.fold(store)
    store.settle()


@pytest.mark.part("core")
@pytest.mark.guarantee("G5")
@pytest.mark.parametrize("seed", [0, *map(full_size, range(1, 40))])
def test_stores_that_fold_at_different_times_give_the_answers_of_the_whole_log(new_store, seed):
    log = Log([new_store(), new_store()], seed)
    rng, away = log.rng, []
    for _ in range(12):
        write(log, rng.choice([20, 250]))
        log.expire(max(1, log.last - rng.choice([0, 30])))
        log.fold(rng.choice(log.stores))
        for store in [*log.stores]:
            match rng.choice(["settle", "settle", "settle", "nothing", "reopen", "rescan", "rebuild", "leave", "takeover"]):
                case "settle":
                    store.settle()
                case "reopen" | "rescan" | "rebuild" as how:
                    store.reopen(summaries=how != "rescan", index=how != "rebuild")
                    assert not store.journal.damage
                case "leave" if len(log.stores) > 2:
                    log.stores.remove(store)
                    away.append(store)
                case "takeover":
                    log.take_over()
        if len(log.stores) < 4 and rng.random() < 0.5:
            sources = [*log.stores]
            log.join(store := away.pop() if away else new_store())
            log.backfill(store, sources)
        check(rng.choice(log.stores), log)
    for store in log.stores:
        store.settle()
        store.reopen(index=rng.random() < 0.5)
        check(store, log)
        assert spans_in(store, log)
    assert problems_of(log, {str(k): store.frames(1, log.last) for k, store in enumerate(log.stores)}) == []


@pytest.mark.part("core")
def test_a_session_is_folded_although_each_of_its_frames_begins_with_a_skip(new_store):
    """An import writes such frames."""
    log = Log([store := new_store()])
    for _ in range(3):
        for _ in range(200):
            log.append(log.skip(SESSIONS[0], SENDERS[0]), log.run(SESSIONS[0], log.rng.choice(SENDERS)))
        fold_everything(log, store)
        check(store, log)
        store.reopen(index=False)
        check(store, log)
    assert len(store.frames(1, log.last)) < 300
    assert problems_of(log, {"store": store.frames(1, log.last)}) == []


@pytest.mark.part("core")
def test_ten_times_the_messages_leave_a_few_bytes_for_each_change_of_sender(new_store):
    log = Log([store := new_store()])
    sizes = []
    for rounds in (1, 9):
        for _ in range(rounds):
            for _ in range(600):
                log.append(log.run(log.rng.choice(SESSIONS[:2]), log.rng.choice(SENDERS)))
            fold_everything(log, store)
        store.journal.close_segment(len(store.journal.closed_segments()) + 1)
        log.append()
        store.settle()
        [(entries,)] = store.indexes.disk_index.database.execute("SELECT count(*) FROM entries")
        sizes.append((sum(map(len, store.frames(1, log.last))), len(store.frames(1, log.last)), entries))
    (_, _, early_entries), (late_bytes, late_frames, late_entries) = sizes
    segments = len(store.journal.closed_segments())
    assert late_bytes < 2 * 6000 + 1500 * segments
    assert late_frames < 6 * segments
    assert late_entries <= early_entries + 2
    check(store, log)


@pytest.mark.guarantee("G5")
def test_a_stream_whose_records_are_folded_keeps_its_numbers_even_in_a_rebuilt_index(new_store):
    log, stream = Log([store := new_store()]), f"{STREAMED:0<32}"
    for sender_id in [f"ann/{stream}"] * 60 + SENDERS[:1] * 60:
        log.append(log.run("room-1", sender_id))
    store.journal.close_segment(len(store.journal.closed_segments()) + 1)
    log.append()
    fold_everything(log, store)
    assert not any(stream.encode() in frame for frame in store.frames(1, 60))
    for _ in range(2):
        _, _, states, _ = store.ask(wire.States([[STREAMS, [stream], []], ["room-1", [], []]]), log.last)
        assert [state[:3] for state in states] == [[0, {stream: 60}, False], [120, {SENDERS[0]: 60}, True]]
        assert seqs_of_retry(store, log, "room-1", f"ann/{stream}", 7, 8) == {7: 7, 8: 8}
        store.reopen(index=False)


def test_a_store_answers_while_a_flush_has_put_its_folds_both_on_disk_and_in_memory(new_store):
    log = Log([store := new_store()])
    write(log, 400)
    log.expire(log.last)
    assert log.fold(store)
    store.ask(wire.States([]), log.last)
    unflushed = [(name, folds[-1]) for name, folds in store.indexes.of(0).recent.folds.items()]
    assert [*store.indexes.disk_index.folds.write(0, unflushed)]
    check(store, log)


@pytest.mark.parametrize("removal", ["deletion", "erasure"])
def test_a_removal_erases_folded_bodies_that_were_too_few_to_compact(new_store, removal):
    log = Log([store := new_store()])
    for k in range(600):
        log.append(log.run("kept" if k % 50 else "trimmed", SENDERS[0]))
    log.append(log.trim("trimmed", 13))
    log.append()
    store.settle()
    assert log.fold(store) == 1
    store.settle()

    def has_text():
        return any(b"trimmed 2 " in path.read_bytes() for path in store.directory.glob("journal-*.trl"))

    assert has_text()
    if removal == "deletion":
        log.append(log.trim("trimmed", 13), (REVISED, "trimmed", ["", False, 12, 1, 1], 700))
    else:
        log.append((EDIT, "trimmed", 2, 1, 700, None), (REVISED, "trimmed", ["", False, 0, 0, 1], 700))
    log.append()
    store.settle()
    assert not has_text()


@pytest.mark.part("core")
def test_a_store_finds_the_messages_of_a_sender_whether_or_not_they_are_folded(new_store):
    log = Log([store := new_store(sent_by_messages_max=7, fold_pieces_max=40)])
    write(log, 600, aliases=False)
    fold_everything(log, store)
    write(log, 100, aliases=False)
    log.append()
    for session in SESSIONS:
        found, after = [], 0
        while after is not None:
            seqs, after = store.ask(wire.SentBy(session, "bob", after), log.last)
            found += seqs
        assert found == [seq for seq in log.seqs[session, SENDERS[1]].values() if seq and log.bodies[session][seq - 1]]


@pytest.mark.part("core")
@pytest.mark.parametrize("is_at_restart", [False, True])
def test_a_damaged_span_is_repaired_from_a_store_that_has_its_frames(new_store, is_at_restart):
    log = Log([store := new_store(), other := new_store()])
    write(log, 600)
    fold_everything(log, store)
    span = max(spans_in(store, log), key=lambda header: header.index - header.first)
    segment, offset, _ = store.held.places[0].at(span.index)
    with open(store.directory / f"journal-{segment:08d}.trl", "r+b") as file:
        file.seek(offset + (8 if is_at_restart else 129))
        file.write(b"\xff")
    if is_at_restart:
        store.reopen(summaries=False)
        log.join(store)
    else:
        with pytest.raises(Corrupt):
            store.frames(span.first, span.first)
    assert store.held.state.lacks(0)[1] == span.index
    log.backfill(store, [other])
    store.settle()
    store.reopen(summaries=False, index=False)
    assert store.held.is_whole(0)
    assert not store.journal.damage
    assert problems_of(log, {"store": store.frames(1, log.last)}) == []


@pytest.mark.part("core")
def test_a_copy_continues_inside_a_span_and_refuses_another_epoch(new_store):
    log = Log([store := new_store(), dense := new_store()])
    write(log, 600)
    fold_everything(log, store)
    middle = max(spans_in(store, log), key=lambda header: header.index - header.first).first + 1
    follower = ChainFollower()
    copied = [follower.take(frame, middle) for frame in dense.frames(1, middle)]
    with pytest.raises(Corrupt):
        ChainFollower(middle, follower.crc, log.epoch + 1).take(store.frames(middle + 1, middle + 1)[0], log.last)
    copied += [follower.take(frame, log.last) for frame in store.frames(middle + 1, log.last)]
    copy = new_store()
    copy.journal.copy(copied)
    copy.reopen()
    assert not copy.journal.damage
    check(copy, log)


@pytest.mark.part("core")
def test_verify_names_the_gaps_of_a_log_that_lacks_its_folds(new_store):
    log = Log([store := new_store()])
    write(log, 600)
    fold_everything(log, store)
    frames = store.frames(1, log.last)
    end = next(
        at for at, frame in enumerate(frames) if any(item[0] == FOLD for item in unpack_items(payload_of_records(frame)))
    )
    assert {"seq-gap", "n-gap"} <= {one.kind for one in problems_of(log, {"store": frames[:end]})}


@pytest.mark.parametrize("session", ["room", "r" * 250, "é" * 125], ids=["short", "long", "not ASCII"])
def test_a_fold_empties_a_compacted_segment_however_long_the_name_of_its_session(new_store, session):
    log = Log([store := new_store()])
    for _ in range(15):
        log.append(*(log.run(session, SENDERS[k % 3]) for k in range(6)))
    log.append(log.trim(session, len(log.bodies[session]) + 1))
    store.journal.close_segment(len(store.journal.closed_segments()) + 1)
    log.append()
    store.settle()
    log.fold(store)
    for _ in range(300):  # A fold counts once the index is flushed.
        log.append(log.run("kept", SENDERS[0]))
    store.settle()
    assert b"".join(store.frames(1, log.last)).count(session.encode()) < 12
    check(store, log)


def catch_up(store, log, copy, place, pages):
    """Apply up to this many small pages of changes to `copy`, which maps (session, seq) to a body. Return the new place."""
    position, changes = place
    while position[0] < log.last and (pages := pages - 1) >= 0:
        query = [[*position], [["*"]], 4096, [*changes], None]
        entries, position, changes = store.ask(wire.Scan(query, log.last, []), log.last)
        for item in rows_of(entries):
            if item.body is None:
                for key in [(name, seq) for name, seq in copy if name == item.session and seq < item.first_available]:
                    del copy[key]
            else:
                copy[item.session, item.seq] = item.body
    return position, changes


@pytest.mark.guarantee("G17")
@pytest.mark.parametrize("seed", [*map(full_size, range(3))])
def test_readers_of_changes_equal_the_log_whatever_was_folded_while_they_were_away(new_store, seed):
    """They alternate between a store that compacts and restarts, and one that does neither."""
    log = Log(stores := [new_store(), new_store()], seed)
    readers = [({}, ((0, 0), [0] * 5)) for _ in range(4)]
    for number in range(4):
        write(log, 100)
        for k, (copy, place) in enumerate(readers):
            pages = 10_000 if k == number else log.rng.choice([0, 3]) if k else 0
            readers[k] = copy, catch_up(log.rng.choice(stores), log, copy, place, pages)
        log.expire(log.last - 40)
        stores[0].settle()
        log.fold(stores[0])
        stores[0].settle()
        stores[0].reopen()
    assert any(header_of(frame, len(frame)).is_span for frame in stores[0].frames(1, log.last))
    stored = {(name, seq): log.bodies[name][seq - 1] for _, name, seq in log.visible if seq >= log.trimmed[name]}
    for copy, place in readers:
        catch_up(stores[0], log, copy, place, 10_000)
        assert copy == stored
