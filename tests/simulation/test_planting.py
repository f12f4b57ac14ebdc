"""Every planted bug still fits the product, and a patch that does not fit is reported."""

import pytest
from caspaxos.bugs import REGISTER_BUGS, WITHOUT_INVARIANTS
from planting import StalePatch, check_targets, first_detection, plant
from real_shells.bugs import REAL_BUGS
from real_shells.gateways import GATEWAY_BUGS
from real_shells.recent import CACHE_BUGS
from simulated.bugs import BUGS, without_invariants


def test_every_attribute_that_a_planted_bug_patches_exists() -> None:
    patches = [patch for bugs in (BUGS, REGISTER_BUGS, REAL_BUGS) for bug in bugs.values() for patch in bug.patches]
    check_targets([*patches, *GATEWAY_BUGS.values(), *CACHE_BUGS.values(), *WITHOUT_INVARIANTS, *without_invariants()])


def test_planting_a_bug_changes_nothing_if_an_attribute_to_patch_is_missing() -> None:
    class Target:
        present = 1

    with pytest.raises(StalePatch, match=r"Target\.renamed"):
        plant([(Target, "present", 2), (Target, "renamed", 2)])
    assert Target.present == 1
    plant([(Target, "present", 2)])
    assert Target.present == 2


def test_a_programming_error_does_not_count_as_detecting_a_planted_bug() -> None:
    errors = ["crash: KeyError: 3", "invariant: store-1 exited: AttributeError: 'StoreActor' object has no attribute '_x'"]
    assert first_detection(errors) == ""
    assert first_detection([*errors, "lost: a message"]) == "lost: a message"
