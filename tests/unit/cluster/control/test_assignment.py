"""Partition assignment keeps "Automatic recovery" and "One writer", whichever actor or Supervisor fails."""

from collections.abc import Iterable

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from sizes import examples
from trilogue.actors.protocol.limits import DEFAULT_LIMITS
from trilogue.cluster.control.assignment import (
    NO_PARTITION,
    ActorDisconnectedEvent,
    ActorReportedEvent,
    Assignment,
    AssignmentTickEvent,
    DesiredActorsEvent,
    Effect,
    Event,
    OrderTakeoverEffect,
    QueryEpochsEffect,
    StopActorEffect,
    StoreEpochsEvent,
    TakeoverRefusedEvent,
    TakeoverStartedEvent,
)

STEP_MS = DEFAULT_LIMITS.supervisor_ping_ms // 2
SILENT_MS = DEFAULT_LIMITS.supervisor_silent_ms
GRACE_MS, TAKE_MS = DEFAULT_LIMITS.supervisor_grace_ms, DEFAULT_LIMITS.supervisor_take_ms
AGAIN_MS = DEFAULT_LIMITS.supervisor_again_ms
STORES = ("store-1", "store-2")


class AssignmentHarness:
    """An `Assignment` for `partitions` partitions and their spares, with a simulated clock that ticks like the Supervisor's."""

    def __init__(self, partitions: int = 2, spares: int = 1) -> None:
        self.now_ms = 1_000
        self.partitions = partitions
        self.sessions = [f"session-{k}" for k in range(partitions + spares)]
        self.machine = Assignment(self.sessions, STORES, partitions, DEFAULT_LIMITS, self.now_ms)
        self.pinging: dict[str, tuple[int, int, str]] = {}

    def orders(self, event: Event) -> list[OrderTakeoverEffect]:
        return [effect for effect in self.machine.handle(event) if isinstance(effect, OrderTakeoverEffect)]

    def reports(self, name: str, partition: int = NO_PARTITION, epoch: int = 0, state: str = "") -> list[OrderTakeoverEffect]:
        """Report this state for the actor now, and in every later ping."""
        self.pinging[name] = (partition, epoch, state or ("open" if epoch else "spare"))
        return self.orders(ActorReportedEvent(name, *self.pinging[name], self.now_ms))

    def lost(self, name: str) -> list[OrderTakeoverEffect]:
        self.pinging.pop(name, None)
        return self.orders(ActorDisconnectedEvent(name, self.now_ms))

    def store_reports(self, store: str, epochs: dict[int, int]) -> list[OrderTakeoverEffect]:
        return self.orders(StoreEpochsEvent(store, epochs, self.now_ms))

    def begins(self, order: OrderTakeoverEffect) -> list[OrderTakeoverEffect]:
        return self.orders(TakeoverStartedEvent(order.name, order.partition, self.now_ms))

    def refuses(self, order: OrderTakeoverEffect) -> list[Effect]:
        return self.machine.handle(TakeoverRefusedEvent(order.name, order.partition, "no", self.now_ms))

    def passes(self, ms: int) -> list[OrderTakeoverEffect]:
        """Advance the clock by `ms` while the responsive actors keep responding."""
        given: list[OrderTakeoverEffect] = []
        for _ in range(0, ms, STEP_MS):
            self.now_ms += STEP_MS
            for name, report in self.pinging.items():
                given += self.orders(ActorReportedEvent(name, *report, self.now_ms))
            given += self.orders(AssignmentTickEvent(self.now_ms))
        return given

    def all_spare(self, names: Iterable[str] | None = None) -> list[OrderTakeoverEffect]:
        """Simulate a cold start: every store and actor responds, and no partition has an owner."""
        given: list[OrderTakeoverEffect] = []
        for store in STORES:
            given += self.store_reports(store, {})
        for name in names if names is not None else self.sessions:
            given += self.reports(name)
        return given

    def started(self) -> AssignmentHarness:
        """Bring each partition into service in epoch 1, on the actor with the same number."""
        for order in self.all_spare():
            self.reports(order.name, order.partition, 1)
        assert [one.owner for one in self.machine.serving()] == self.sessions[: self.partitions]
        return self


# ---------------------------------------------------------------------- starting


def test_cold_start_assigns_each_partition_to_the_actor_with_the_same_number() -> None:
    harness = AssignmentHarness(3)
    assert harness.all_spare(harness.sessions[:-1]) == []
    assert harness.reports("session-3") == [OrderTakeoverEffect(f"session-{k}", k, 0) for k in range(3)]
    assert harness.machine.spares() == ["session-3"]
    assert harness.passes(TAKE_MS // 2) == []


def test_spare_takes_the_partition_of_a_missing_actor_after_a_short_wait() -> None:
    harness = AssignmentHarness(3)
    assert harness.all_spare(["session-0", "session-2", "session-3"]) == []
    orders = harness.passes(GRACE_MS)
    assert set(orders) == {
        OrderTakeoverEffect("session-0", 0, 0),
        OrderTakeoverEffect("session-3", 1, 0),
        OrderTakeoverEffect("session-2", 2, 0),
    }
    assert harness.reports("session-1") == []
    assert harness.machine.spares() == ["session-1"]


def test_no_takeover_is_ordered_before_any_actor_has_responded() -> None:
    harness = AssignmentHarness()
    assert harness.passes(3 * GRACE_MS) == []


def test_restarted_supervisor_learns_the_owners_before_ordering_takeovers() -> None:
    """An owner keeps its partition even if it is the last to respond."""
    harness = AssignmentHarness(2)
    for store in STORES:
        assert harness.store_reports(store, {0: 4, 1: 5}) == []
    assert harness.reports("session-2", 0, 4) == []
    assert harness.reports("session-0") == []
    assert harness.reports("session-1", 1, 5) == []
    assert harness.passes(3 * GRACE_MS) == []
    assert [(one.owner, one.epoch, one.failovers) for one in harness.machine.serving()] == [
        ("session-2", 4, 0),
        ("session-1", 5, 0),
    ]


def test_restarted_supervisor_learns_the_epoch_of_a_dead_owner_from_the_stores() -> None:
    harness = AssignmentHarness(1)
    harness.store_reports("store-1", {0: 6})
    harness.store_reports("store-2", {0: 7})
    assert harness.reports("session-1") == []
    assert harness.passes(GRACE_MS) == [OrderTakeoverEffect("session-1", 0, 7)]


def test_takeover_ordered_by_a_previous_supervisor_is_not_interrupted() -> None:
    harness = AssignmentHarness(1)
    harness.all_spare([])
    assert harness.reports("session-1", 0, 0, "waiting: it asks the stores") == []
    assert harness.reports("session-0") == []
    assert harness.machine.serving()[0].state == "waiting: it asks the stores"
    assert harness.reports("session-1", 0, 1) == []
    assert harness.machine.serving()[0].owner == "session-1"


# ---------------------------------------------------------------------- replacing


def test_disconnected_owner_is_replaced_at_once() -> None:
    """The order is issued in the same step, without waiting for a tick."""
    harness = AssignmentHarness(2).started()
    harness.passes(5_000)
    assert harness.lost("session-1") == [OrderTakeoverEffect("session-2", 1, 1)]
    harness.reports("session-2", 1, 2)
    serving = harness.machine.serving()[1]
    assert (serving.owner, serving.epoch, serving.failovers, serving.since_ms) == ("session-2", 2, 1, harness.now_ms)
    assert harness.reports("session-1") == []
    assert harness.machine.spares() == ["session-1"]


def test_unresponsive_owner_is_replaced_within_the_timeout() -> None:
    """A paused process keeps its connections."""
    harness = AssignmentHarness(1).started()
    del harness.pinging["session-0"]
    assert harness.passes(SILENT_MS - STEP_MS) == []
    assert harness.passes(STEP_MS) == [OrderTakeoverEffect("session-1", 0, 1)]


def test_paused_owner_keeps_its_partition_if_it_resumes_before_being_replaced() -> None:
    harness = AssignmentHarness(1).started()
    since_ms = harness.machine.serving()[0].since_ms
    del harness.pinging["session-0"]
    order = harness.passes(SILENT_MS)[0]
    assert harness.machine.serving()[0].owner == ""
    harness.reports("session-0", 0, 1)
    assert harness.refuses(order) == [QueryEpochsEffect()]
    assert harness.passes(2 * TAKE_MS) == []
    serving = harness.machine.serving()[0]
    assert (serving.owner, serving.since_ms, serving.failovers) == ("session-0", since_ms, 0)


def test_increasingly_slow_owner_keeps_its_partition_until_it_stops_responding() -> None:
    """On a busy machine, responses are late but still arrive."""
    harness = AssignmentHarness(1).started()
    del harness.pinging["session-0"]
    for gap_ms in (600, 750, 1_200):
        assert harness.passes(gap_ms) == []
        assert harness.orders(ActorReportedEvent("session-0", 0, 1, "open", harness.now_ms)) == []
    assert harness.passes(DEFAULT_LIMITS.silence_longest_ms) == [OrderTakeoverEffect("session-1", 0, 1)]


def test_cpu_starved_supervisor_does_not_replace_healthy_owners() -> None:
    """The Supervisor ticks every 600 ms instead of every 100 ms."""
    harness = AssignmentHarness(1).started()
    for _ in range(2):
        harness.now_ms += 600
        assert harness.orders(AssignmentTickEvent(harness.now_ms)) == []
    assert harness.reports("session-0", 0, 1) == []


def test_the_actor_with_the_higher_epoch_owns_a_partition_that_two_actors_claim() -> None:
    """The owner with the lower epoch is never restored, even if the winner is lost."""
    harness = AssignmentHarness(1, spares=2).started()
    del harness.pinging["session-0"]
    order = harness.passes(SILENT_MS)[0]
    harness.reports(order.name, 0, 2)
    assert harness.reports("session-0", 0, 1) == []
    assert harness.machine.serving()[0].owner == order.name
    assert harness.lost(order.name) == [OrderTakeoverEffect("session-2", 0, 2)]
    assert harness.machine.serving()[0].owner == ""


def test_no_takeover_is_assigned_to_a_disconnected_or_unresponsive_spare() -> None:
    harness = AssignmentHarness(1, spares=2).started()
    harness.lost("session-1")
    del harness.pinging["session-2"]
    assert harness.passes(SILENT_MS) == []
    assert harness.lost("session-0") == []
    assert "no spare SessionActor is there" in harness.machine.serving()[0].state
    assert harness.reports("session-1") == [OrderTakeoverEffect("session-1", 0, 1)]


def test_without_a_spare_the_killed_actor_takes_its_partition_back_after_restarting() -> None:
    harness = AssignmentHarness(2, spares=0).started()
    assert harness.lost("session-1") == []
    assert harness.passes(2_000) == []
    assert harness.reports("session-1") == [OrderTakeoverEffect("session-1", 1, 1)]


def test_a_partition_that_loses_its_owner_waits_if_all_spares_are_in_use() -> None:
    harness = AssignmentHarness(3, spares=2).started()
    orders = harness.lost("session-0") + harness.lost("session-1") + harness.lost("session-2")
    assert orders == [OrderTakeoverEffect("session-3", 0, 1), OrderTakeoverEffect("session-4", 1, 1)]
    assert harness.reports("session-1") == [OrderTakeoverEffect("session-1", 2, 1)]


def test_supervisor_pause_does_not_count_towards_heartbeat_timeouts() -> None:
    """A paused Supervisor replaces no owner when it resumes, because the missed heartbeats were its own fault."""
    harness = AssignmentHarness(2).started()
    harness.now_ms += 60_000
    assert harness.orders(AssignmentTickEvent(harness.now_ms)) == []
    assert harness.passes(2 * SILENT_MS) == []
    harness.now_ms += 60_000
    assert harness.reports("session-0", 0, 1) == []
    assert harness.passes(2 * SILENT_MS) == []


# ---------------------------------------------------------------------- failed orders


def test_refused_takeover_goes_to_another_spare_at_once() -> None:
    harness = AssignmentHarness(1, spares=2).started()
    (order,) = harness.lost("session-0")
    assert harness.refuses(order) == [QueryEpochsEffect(), OrderTakeoverEffect("session-2", 0, 1)]


def test_sole_spare_that_refuses_a_takeover_is_asked_again_after_a_delay() -> None:
    """The spare may have refused because the stores had only just heard from the old writer."""
    harness = AssignmentHarness(1).started()
    (order,) = harness.lost("session-0")
    assert harness.refuses(order) == [QueryEpochsEffect()]
    assert "cannot take it over: no" in harness.machine.serving()[0].state
    assert harness.passes(AGAIN_MS - STEP_MS) == []
    assert harness.passes(STEP_MS) == [order]


def test_takeover_that_starts_and_fails_between_two_pings_is_retried_soon() -> None:
    """The first takeover fails because the stores still hear from the old writer, but a later one can succeed."""
    harness = AssignmentHarness(1).started()
    (order,) = harness.lost("session-0")
    assert harness.begins(order) == []
    assert harness.passes(2 * STEP_MS + AGAIN_MS) == [order]


def test_higher_epoch_reported_by_a_store_is_used_in_the_takeover_order() -> None:
    harness = AssignmentHarness(1).started()
    harness.store_reports("store-1", {0: 9, 7: 1})
    assert harness.passes(STEP_MS) == []
    assert harness.machine.serving()[0].epoch == 9
    assert harness.lost("session-0") == []  # Already replaced, because its epoch was stale.
    harness.passes(TAKE_MS)
    assert harness.machine.serving()[0].epoch == 9


def test_takeover_order_is_withdrawn_from_a_spare_that_does_not_finish_in_time() -> None:
    """This holds whether the spare reports nothing or keeps reporting that it is trying."""
    harness = AssignmentHarness(1, spares=2).started()
    assert harness.lost("session-0") == [OrderTakeoverEffect("session-1", 0, 1)]
    assert harness.passes(TAKE_MS - STEP_MS) == []
    assert harness.passes(STEP_MS) == [OrderTakeoverEffect("session-2", 0, 1)]
    harness.reports("session-2", 0, 0, "waiting: the register does not answer")
    assert harness.passes(TAKE_MS) == [OrderTakeoverEffect("session-1", 0, 1)]
    harness.reports("session-2", 0, 2)
    assert harness.machine.serving()[0].owner == "session-2"


def test_takeover_goes_to_another_spare_if_the_first_disconnects_hangs_or_gives_up() -> None:
    harness = AssignmentHarness(1, spares=4).started()
    assert harness.lost("session-0") == [OrderTakeoverEffect("session-1", 0, 1)]
    assert harness.lost("session-1") == [OrderTakeoverEffect("session-2", 0, 1)]
    harness.reports("session-2", 0, 0, "waiting: it asks the stores")
    assert harness.reports("session-2") == [OrderTakeoverEffect("session-3", 0, 1)]
    del harness.pinging["session-3"]
    assert harness.passes(SILENT_MS) == [OrderTakeoverEffect("session-4", 0, 1)]


def test_takeover_order_is_not_cancelled_by_an_older_status_report() -> None:
    harness = AssignmentHarness(1, spares=2).started()
    assert harness.lost("session-0") == [OrderTakeoverEffect("session-1", 0, 1)]
    assert harness.reports("session-1") == []
    assert harness.machine.spares() == ["session-2"]


def test_waiting_partition_shows_the_state_reported_by_its_owner() -> None:
    harness = AssignmentHarness(1).started()
    harness.reports("session-0", 0, 1, "waiting: store-2 is lost, and no spare store is there")
    assert harness.machine.serving()[0].state == "waiting: store-2 is lost, and no spare store is there"


@pytest.mark.parametrize(
    "event",
    [
        ActorReportedEvent("session-9", 0, 1, "open", 1_100),
        ActorReportedEvent("session-0", 99, 1, "open", 1_100),
        ActorReportedEvent("session-0", -7, 1, "open", 1_100),
        ActorDisconnectedEvent("session-9", 1_100),
        TakeoverRefusedEvent("session-9", 99, "no", 1_100),
        TakeoverRefusedEvent("session-1", -1, "no", 1_100),
        TakeoverStartedEvent("session-9", 0, 1_100),
        TakeoverStartedEvent("session-1", 99, 1_100),
        StoreEpochsEvent("store-9", {99: 5, -1: 7}, 1_100),
    ],
)
def test_invalid_events_are_ignored(event: Event) -> None:
    harness = AssignmentHarness(1).started()
    before = harness.machine.serving()
    assert [effect for effect in harness.machine.handle(event) if isinstance(effect, OrderTakeoverEffect)] == []
    assert harness.machine.serving() == before


# ---------------------------------------------------------------------- random event sequences

ACTORS = 5
steps = st.one_of(
    st.tuples(st.just("kill"), st.integers(0, ACTORS - 1)),
    st.tuples(st.just("pause"), st.integers(0, ACTORS - 1)),
    st.tuples(st.just("back"), st.integers(0, ACTORS - 1)),
    st.tuples(st.just("wait"), st.integers(1, 20)),
    st.tuples(st.just("refuse"), st.integers(0, 2)),
)


@settings(max_examples=examples(200), deadline=None)
@given(st.lists(steps, max_size=40))
def test_no_spare_gets_two_partitions_and_all_partitions_are_eventually_served(course: list[tuple[str, int]]) -> None:
    """G11, with actors that obey orders at once, die, pause, and return as spares."""
    harness = AssignmentHarness(3, spares=2)
    epochs = [0, 0, 0]
    refusals = 0
    paused: dict[str, tuple[int, int, str]] = {}

    def obey(orders: list[OrderTakeoverEffect]) -> None:
        nonlocal refusals
        while orders:
            order = orders.pop(0)
            if order.name not in harness.pinging:
                continue  # A paused actor does not respond.
            assert harness.pinging[order.name][0] == NO_PARTITION, "an actor that owns a partition was ordered another"
            if refusals:
                refusals -= 1
                orders += [effect for effect in harness.refuses(order) if isinstance(effect, OrderTakeoverEffect)]
                continue
            epochs[order.partition] += 1
            orders += harness.reports(order.name, order.partition, epochs[order.partition])

    def run(ms: int) -> None:
        for _ in range(0, ms, STEP_MS):
            obey(harness.passes(STEP_MS))

    obey(harness.all_spare())
    for what, number in course:
        name = f"session-{number}"
        if what == "kill":
            paused.pop(name, None)
            obey(harness.lost(name))
        elif what == "pause" and name in harness.pinging:
            paused[name] = harness.pinging.pop(name)
        elif what == "back":
            partition, epoch, _ = paused.pop(name, (NO_PARTITION, 0, ""))
            if partition != NO_PARTITION and epoch < epochs[partition]:
                obey(harness.lost(name))  # The actor learns that it was replaced, and exits.
                partition, epoch = NO_PARTITION, 0
            if name not in harness.pinging:
                obey(harness.reports(name, partition, epoch))
        elif what == "wait":
            run(number * STEP_MS)
        elif what == "refuse":
            refusals += number
    refusals = 0
    for number in range(ACTORS):
        name = f"session-{number}"
        if name not in harness.pinging:
            paused.pop(name, None)
            obey(harness.lost(name))
            obey(harness.reports(name))
    run(TAKE_MS + SILENT_MS + 10 * AGAIN_MS)
    assert all(one.owner and one.epoch == epoch for one, epoch in zip(harness.machine.serving(), epochs, strict=True))
    assert len({one.owner for one in harness.machine.serving()}) == 3


# ---------------------------------------------------------------------- leaving


def ends(effects: list[Effect]) -> list[str]:
    return [effect.name for effect in effects if isinstance(effect, StopActorEffect)]


@pytest.mark.guarantee("G11")
def test_draining_stops_one_owner_at_a_time_and_only_if_a_spare_exists() -> None:
    harness = AssignmentHarness(2, spares=2).started()
    machine, wanted = harness.machine, tuple(harness.sessions)
    assert ends(
        machine.handle(DesiredActorsEvent(wanted, frozenset({"session-0", "session-1", "session-2"}), harness.now_ms))
    ) == ["session-2"]
    assert machine.spares() == ["session-3"]
    assert ends(machine.handle(ActorDisconnectedEvent("session-2", harness.now_ms))) == ["session-0"]
    assert ends(machine.handle(AssignmentTickEvent(harness.now_ms))) == [], "it is ended once"
    assert harness.lost("session-0") == [OrderTakeoverEffect("session-3", 0, 1)]
    harness.reports("session-3", 0, 2)
    assert ends(machine.handle(AssignmentTickEvent(harness.now_ms))) == [], "no spare is there for partition 1"
    machine.handle(
        DesiredActorsEvent(wanted, frozenset({"session-1"}), harness.now_ms)
    )  # session-0 is back, on another machine.
    assert ends(machine.handle(ActorReportedEvent("session-0", NO_PARTITION, 0, "spare", harness.now_ms))) == ["session-1"]


def test_added_actors_become_spares_and_removed_actors_are_stopped() -> None:
    harness = AssignmentHarness(1, spares=1).started()
    machine = harness.machine
    machine.handle(DesiredActorsEvent(("session-0", "session-1", "session-2"), frozenset(), harness.now_ms))
    harness.reports("session-2")
    assert machine.spares() == ["session-1", "session-2"]
    assert ends(machine.handle(DesiredActorsEvent(("session-0", "session-1"), frozenset(), harness.now_ms))) == ["session-2"]
