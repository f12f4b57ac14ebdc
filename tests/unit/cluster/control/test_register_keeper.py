"""When a voter of the register is replaced (at once, after a timeout, or never), and by which store."""

import pytest

from trilogue.actors.protocol.limits import DEFAULT_LIMITS
from trilogue.actors.protocol.register.votes import VoterSet
from trilogue.cluster.control.register_keeper import VoterSetWatch

STORES = ("store-1", "store-2", "store-3", "store-4")
IDS = {name: f"id of {name}" for name in STORES}
VOTER_SET = VoterSet(1, {name: IDS[name] for name in STORES[:3]})
STEP_MS = 1_000
GONE_MS = DEFAULT_LIMITS.register_gone_ms


def without(*names: str) -> dict[str, str]:
    """Return the acceptor ids of all stores except `names`."""
    return {name: one for name, one in IDS.items() if name not in names}


def watch(stores: tuple[str, ...] = STORES) -> VoterSetWatch:
    return VoterSetWatch(stores, DEFAULT_LIMITS, 0)


def after(
    one: VoterSetWatch, acceptors: dict[str, str], until_ms: int, voter_set: VoterSet = VOTER_SET
) -> tuple[str, ...] | None:
    """Poll with the same responses from the first second until `until_ms`, and return the decision."""
    decided = None
    for now_ms in range(STEP_MS, until_ms + 1, STEP_MS):
        decided = one.update(voter_set, acceptors, now_ms)
    return decided


@pytest.mark.guarantee("G11")
def test_voter_set_is_unchanged_while_all_voters_respond() -> None:
    one = watch()
    assert after(one, IDS, 60_000) is None
    assert one.health is not None
    assert (one.health.may_lose, one.health.gone, one.health.lost) == (1, {}, False)


@pytest.mark.guarantee("G11")
def test_emptied_store_is_readmitted_at_once_with_its_new_acceptor_id() -> None:
    one = watch()
    assert one.update(VOTER_SET, IDS | {"store-2": "another"}, STEP_MS) == ("store-1", "store-2", "store-3")


@pytest.mark.guarantee("G11")
def test_unresponsive_voter_is_replaced_by_a_spare_only_after_the_timeout() -> None:
    one = watch()
    assert after(one, without("store-2"), GONE_MS - STEP_MS) is None
    assert one.update(VOTER_SET, without("store-2"), GONE_MS) == ("store-1", "store-4", "store-3")


def test_store_on_a_draining_machine_is_replaced_as_a_voter_and_never_chosen_as_one() -> None:
    one = watch()
    one.change(STORES, frozenset({"store-2"}))
    assert one.update(VOTER_SET, IDS, STEP_MS) == ("store-1", "store-4", "store-3")
    one.change(STORES, frozenset({"store-4"}))
    assert after(one, without("store-2"), GONE_MS) is None


def test_repeatedly_restarting_voter_is_not_replaced() -> None:
    one = watch()
    for now_ms in range(STEP_MS, 100_000, STEP_MS):
        assert one.update(VOTER_SET, IDS if now_ms % 5_000 == 0 else without("store-2"), now_ms) is None


def test_without_a_spare_the_voter_set_is_unchanged_and_the_lost_voter_is_reported() -> None:
    one = watch(STORES[:3])
    responses = {name: IDS[name] for name in STORES[:2]}
    assert after(one, responses, 60_000) is None
    assert one.health is not None
    assert one.health.gone == {"store-3": "it does not answer"}
    assert (one.health.may_lose, one.health.lost) == (0, False)


@pytest.mark.parametrize("emptied", [True, False])
def test_losing_a_majority_of_voters_is_reported_without_changing_the_voter_set(emptied: bool) -> None:
    one = watch()
    responses = without("store-2", "store-3") | ({"store-2": "new 2", "store-3": "new 3"} if emptied else {})
    assert after(one, responses, GONE_MS) is None
    assert one.health is not None
    assert one.health.lost
    assert one.health.may_lose == -1


def test_two_unresponsive_voters_do_not_count_as_lost_before_the_timeout() -> None:
    one = watch()
    assert after(one, without("store-2", "store-3"), GONE_MS - STEP_MS) is None
    assert one.health is not None
    assert not one.health.lost


def test_voter_set_grows_from_one_to_three_voters_as_stores_are_added() -> None:
    one = watch()
    alone = VoterSet(1 << 20, {"store-3": IDS["store-3"]})
    assert one.update(alone, {"store-3": IDS["store-3"]}, STEP_MS) is None
    assert one.update(alone, IDS, 2 * STEP_MS) == ("store-3", "store-1", "store-2")


def test_supervisor_pause_does_not_count_towards_voter_timeouts() -> None:
    one = watch()
    assert one.update(VOTER_SET, IDS, STEP_MS) is None
    assert one.update(VOTER_SET, without("store-2"), STEP_MS + 3 * GONE_MS) is None
    assert after(one, IDS, STEP_MS) is None


def test_one_of_two_lost_voters_is_replaced_if_there_is_only_one_spare() -> None:
    five = VoterSet(3, {f"store-{k}": f"id {k}" for k in range(1, 6)})
    one = VoterSetWatch([f"store-{k}" for k in range(1, 7)], DEFAULT_LIMITS, 0)
    responses = {"store-1": "id 1", "store-3": "id 3", "store-4": "id 4", "store-6": "id 6"}
    decided = after(one, responses, GONE_MS, five)
    assert decided == ("store-1", "store-6", "store-3", "store-4", "store-5")


MACHINES = {"store-1": "1", "store-2": "2", "store-3": "3", "store-4": "1", "store-5": "2", "store-6": "3"}


@pytest.mark.guarantee("G11")
def test_voters_are_on_different_machines_if_possible() -> None:
    stores = tuple(MACHINES)
    ids = {name: f"id of {name}" for name in stores}
    one = VoterSetWatch(stores, DEFAULT_LIMITS, 0)
    left = {name: acceptor for name, acceptor in ids.items() if MACHINES[name] != "3"}
    decided = None
    for now_ms in range(0, GONE_MS + STEP_MS, STEP_MS):
        decided = one.update(VOTER_SET, left, now_ms, MACHINES)
    assert decided == ("store-1", "store-2", "store-4"), "machine 3 is lost"

    voter_set = VoterSet(2, {name: ids[name] for name in decided})
    decisions = [one.update(voter_set, ids, now_ms, MACHINES) for now_ms in range(2 * GONE_MS, 4 * GONE_MS, STEP_MS)]
    assert decisions[0] is None, "it may be gone again in a moment"
    spread = next(found for found in decisions if found is not None)
    assert {MACHINES[name] for name in spread} == {"1", "2", "3"}


def test_lost_voter_is_replaced_on_a_machine_without_a_voter() -> None:
    stores = tuple(MACHINES)
    ids = {name: f"id of {name}" for name in stores}
    at = {**MACHINES, "store-4": "1", "store-5": "4"}
    one = VoterSetWatch(stores, DEFAULT_LIMITS, 0)
    left = {name: acceptor for name, acceptor in ids.items() if name != "store-3"}
    for now_ms in range(0, GONE_MS, STEP_MS):
        assert one.update(VOTER_SET, left, now_ms, at) is None
    assert one.update(VOTER_SET, left, GONE_MS, at) == ("store-1", "store-2", "store-5")


def test_silence_of_a_store_counts_toward_a_loss_only_from_the_end_of_its_start() -> None:
    one, slow, lost_at_ms = watch(), ("store-2", "store-3"), []
    for now_ms in range(STEP_MS, 5 * GONE_MS, STEP_MS):
        one.note_starting(slow if now_ms <= 3 * GONE_MS else (), now_ms)
        one.update(VOTER_SET, without(*slow), now_ms)
        assert one.health is not None
        lost_at_ms += [now_ms] * one.health.lost
    assert lost_at_ms[0] == 4 * GONE_MS


def test_a_voter_that_is_still_starting_is_replaced_as_soon_as_any_other() -> None:
    one = watch()
    assert after(one, without("store-2"), GONE_MS - STEP_MS) is None
    one.note_starting(["store-2"], GONE_MS)
    assert one.update(VOTER_SET, without("store-2"), GONE_MS) == ("store-1", "store-4", "store-3")
