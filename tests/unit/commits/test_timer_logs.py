"""Random changes to timers, through their stored form, against a plain list."""

from random import Random

import pytest

from trilogue.actors.protocol.format.handler_sessions import LogKind
from trilogue.actors.protocol.limits import tuned
from trilogue.commits.chunked_log import LogsWrite, RecordReader, unread_log, with_records
from trilogue.commits.commit import HandlerCommit, Parked
from trilogue.commits.commit_codec import commit_of, pack_commit
from trilogue.commits.timers import tree_of
from trilogue.durable.handlers.timer_table import TimerTable

SMALL = tuned(inline_timers_bytes_max=400, log_slack_bytes=500)


class Chunks:
    """The chunks of one log of timers."""

    def __init__(self):
        self.bodies, self.head = {}, 0

    def write(self, commit):
        write, seqs = LogsWrite(commit, SMALL), {}
        for kind, append in write.appends.items():
            for chunk in append.chunks or ():
                self.head += 1
                self.bodies[self.head] = chunk
                seqs.setdefault(kind, []).append(self.head)
        commit = write.stored(seqs)
        before = commit.logs.spent.get(LogKind.TIMERS, 0) if commit.logs else 0
        self.bodies = {seq: body for seq, body in self.bodies.items() if seq >= before}
        return commit

    def read(self, body):
        commit = commit_of(body)
        if not (unread := unread_log(commit)):
            assert not self.bodies
            return commit
        kind, manifest = unread
        reader = RecordReader(manifest)
        for chunk in self.bodies.values():
            reader.add(chunk)
        assert reader.finish()
        return with_records(commit, kind, reader.records)


def change(dice, table, model, grows):
    name = f"{dice.choice(['', '', '!'])}t{dice.randrange(30)}" + dice.choice(["", "", "\neve"])
    if grows:
        timer = dice.randrange(1, 5), dice.randbytes(dice.randrange(40))
        table.set(name, *timer)
        return [*(one for one in model if one[0] != name), (name, timer)]
    if dice.random() < 0.2:
        table.drop_variants(name)
        return [one for one in model if not one[0].startswith(f"{name}\n")]
    name, _ = dice.choice(model or [(name, None)])
    assert table.drop(name) == bool(model)
    return [one for one in model if one[0] != name]


@pytest.mark.sampled("core", every=3)
@pytest.mark.parametrize("seed", range(6))
def test_timers_keep_their_contents_and_order_in_every_form(seed):
    dice, chunks, commit, model, forms = Random(seed), Chunks(), HandlerCommit(0), [], []
    for turn in range(400):
        table = TimerTable(commit.timers, SMALL)
        if model:
            name, (due_us, _) = model[at := dice.randrange(len(model))]
            table.set(name, due_us, b"kept", keeps_place=True)
            model[at] = name, (due_us, b"kept")
        for _ in range(dice.randrange(5)):
            model = change(dice, table, model, grows=dice.random() < (0.2 if turn // 100 % 2 else 0.9))
        table.finish_event()
        table.set("of an event that fails", 0, b"")
        commit = chunks.write(commit._replace(timers=table.finished()))
        if model and dice.random() < 0.1:  # An operator skips a timer without reading the log.
            name, _ = model.pop(dice.randrange(len(model)))
            skipped = commit_of(pack_commit(commit))._replace(parked=Parked("", 0, 0, name)).skipped()
            commit = chunks.read(pack_commit(chunks.write(skipped)))
        for one in commit, chunks.read(pack_commit(commit)):
            assert [(name, tuple(timer)) for name, timer in one.timers.items()] == model
            assert not model or one.first_timer() == min(model, key=lambda one: (one[1][0], one[0][0] != "!"))[0]
        forms.append(bool(chunks.bodies))
    assert forms[99::100] == [True, False, True, False]


def test_a_tree_equals_a_dict_and_knows_its_changes_while_it_grows_to_three_levels_and_shrinks():
    dice, model, tree, depths = Random(0), {}, tree_of({}), []
    for turn in range(40):
        former, replayed = tree, dict(model)
        for _ in range(100):
            if turn < 20:
                model[key := dice.randrange(5_000)] = object()
            else:
                model.pop(key := dice.choice([*model] or [0]), None)
            tree = tree.changed(key, model.get(key))
        replayed |= tree.changes_since(former)
        assert {key: value for key, value in replayed.items() if value is not None} == model
        start = dice.randrange(5_000)
        assert [*tree.items_from(start)] == [(key, model[key]) for key in sorted(model) if key >= start]
        assert [*map(tree.get, range(0, 5_000, 25))] == [*map(model.get, range(0, 5_000, 25))]
        assert [*tree_of(model).items_from(0)] == [*tree.items_from(0)]
        depths.append(1 if tree.is_leaf else 2 if tree.values[0].is_leaf else 3)
    assert (max(depths), model) == (3, {})
