"""Which states a place keeps, against a model that remembers the pieces of every state."""

from itertools import pairwise
from random import Random

from trilogue.data_tools.backups import destination
from trilogue.data_tools.backups.manifest import KeptSnapshot, manifest_path, piece_path


def test_a_place_has_exactly_the_files_of_the_states_that_have_not_expired():
    for seed in range(100):
        dice, now_ms = Random(seed), 0
        model, earlier, files, newest = {}, (), set(), None
        for number in range(1, 40):
            run, now_ms, keep_s = f"{number:010d}-00000000", now_ms + dice.randrange(3000), dice.choice([0, 5, 20, 20, 20])
            pieces = {piece_path(run, 0, end, "0" * 32) for end in range(dice.randrange(3))}
            if newest is not None:
                made_ms, _, before = model[newest]
                pieces |= {path for path in sorted(before) if dice.random() < 0.8}
                model[newest] = made_ms, (held_ms := now_ms + 30_000 * (dice.random() < 0.1)), before
                if earlier and dice.random() < 0.1:  # The user removes a manifest.
                    files.remove(removed := dice.choice(earlier).manifest)
                    del model[removed]
                states = [*earlier, KeptSnapshot(newest, made_ms, held_ms, tuple(before - pieces))]
                earlier = destination.kept_snapshots(states, keep_s, now_ms, files)
            start_ms = now_ms - 1000 * keep_s
            at_start = [path for path, one in model.items() if keep_s and one[0] <= start_ms][-1:]
            model = {path: one for path, one in model.items() if one[0] > start_ms or path in at_start or now_ms < one[1]}
            newest = manifest_path(run)
            model[newest] = now_ms, 0, pieces
            files = {newest} | pieces | destination.files_of(earlier)
            assert files == set(model).union(*(pieces for _, _, pieces in model.values())), seed


def test_the_first_states_of_one_moment_go_when_there_are_too_many():
    states = [
        KeptSnapshot(manifest_path(f"{number:010d}-00000000"), 0, 0, ()) for number in range(destination.SNAPSHOTS_MAX + 2)
    ]
    assert destination.kept_snapshots(states, 1, 0, {state.manifest for state in states}) == tuple(states[2:])


def test_too_many_states_are_thinned_and_still_cover_the_period():
    states = ()
    for second in range(500):
        states = [*states, KeptSnapshot(manifest_path(f"{second:010d}-00000000"), 1000 * second, 0, ())]
        states = destination.kept_snapshots(
            states, 100, 1000 * (second + 1), {state.manifest for state in states}, snapshots_max=20
        )
        assert len(states) <= 20
        assert states[0].made_ms <= 1000 * max(0, second + 1 - 100)
        assert all(later.made_ms - one.made_ms <= 15_000 for one, later in pairwise(states))
