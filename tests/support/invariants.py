"""What holds between two inputs of a worker's state machines. Each function raises `InvariantBroken` otherwise."""

from collections import Counter
from collections.abc import Collection, Iterator
from itertools import pairwise

from trilogue.actors.protocol.invariants import require, violated
from trilogue.commits.long_calls import STOP, stop_of
from trilogue.durable.call_machine import CallMachine, CallPhase, _Waits
from trilogue.durable.task_machine import (
    _ACTIVITIES,
    ENDED,
    NEEDS,
    WORKING,
    Departure,
    PlaceNeed,
    QueueState,
    TaskMachine,
    TaskStage,
)
from trilogue.durable.workers.calls.call_table import CallPlaces
from trilogue.durable.workers.calls.call_tasks import RunningCalls
from trilogue.durable.workers.rules.dispatcher import Dispatcher
from trilogue.durable.workers.rules.effects import HandledSession
from trilogue.durable.workers.rules.parties import TicketState
from trilogue.durable.workers.rules.phases import BLOCKED, IDLE, READY, RUNNING, TRANSITIONS, Phase
from trilogue.durable.workers.rules.scheduler import CallScheduler


def validate_dispatcher(dispatcher: Dispatcher) -> None:
    busy, idle, idle_bytes = dispatcher.busy.values(), dispatcher._idle, dispatcher._idle_bytes
    for handled in (*busy, *idle.values()):
        if handled.machine is not None:
            validate_call(handled.machine)
        for holds, rule in _rules_of(handled):
            if not holds:
                violated("session {!r} in phase {} breaks the rule: {}", handled.session, handled.phase.name, rule)
    require(all(one.phase is not IDLE for one in busy), "a busy session is not idle")
    require(
        all(one.phase is IDLE and dispatcher.owns(one.session) for one in idle.values()), "the cache has own, idle sessions"
    )
    require(idle_bytes == sum(one.commit_bytes for one in idle.values()), "the cache's size is that of its commits")
    require(dispatcher.busy.keys().isdisjoint(idle), "a busy session is not cached")
    require(dispatcher.busy.keys().isdisjoint(dispatcher.backlog.queued), "a busy session has taken its queued runs")
    _validate_scheduler(dispatcher.scheduler, busy)


def _rules_of(handled: HandledSession) -> Iterator[tuple[bool, str]]:
    """Yield each rule that applies to the session, after whether it holds."""
    phase, commit, runs = handled.phase, handled.commit, handled.waiting
    yield phase is not READY, "its next step has been decided"
    yield (phase is Phase.SENDING) == (handled.sends_in_flight > 0), "sends are in flight exactly while it is sending"
    if handled.unsent:
        yield handled.refused and phase in (Phase.SENDING, Phase.DELAYED), "only refused sends wait"
    if handled.machine is not None or handled.results:
        yield phase is RUNNING or RUNNING in TRANSITIONS[phase], "it has no call in a phase between calls"
    if runs or handled.waiting_bytes:
        yield handled.waiting_bytes == sum(run.size_bytes for run in runs), "the buffer's size is that of its runs"
        yield all(one.first_seq + len(one.bodies) == two.first_seq for one, two in pairwise(runs)), "the buffer has no gap"
    if commit is not None and (logs := commit.logs) is not None:
        yield not logs.new_entries and bool(commit.steps or not logs.journal), "its journal is stored, and has an event"
        yield phase is not IDLE or not (logs.spent or logs.entries or logs.logged_timers), "it is idle without records"
    if phase is IDLE:
        yield not runs and handled.party is None and handled.stored is None, "it holds no messages, turn or state"
        yield commit is not None and not handled.is_new and not handled.is_stale, "it has a stored commit"
    elif phase is RUNNING:
        yield handled.machine is not None and not handled.results, "it has a call, whose results have all been taken"
    elif phase is Phase.REBASING:
        yield commit is None, "it has dropped its commit"
    elif phase in BLOCKED and phase not in (Phase.LOADING, Phase.DELAYED):
        yield commit is not None, "it has a commit"
    if phase is Phase.DELAYED:
        yield not handled.is_active, "it has given up its turn"


def _validate_scheduler(scheduler: CallScheduler, busy: Collection[HandledSession]) -> None:
    require(
        scheduler._queued.keys() <= scheduler.waiting.keys() <= {*busy}, "a queued session waits, and a waiting one is busy"
    )
    require(all(one.is_active and one.party for one in scheduler.starting), "a starting session is active")
    require(not any(one.is_active for one in scheduler._queued), "a queued session is not active")
    active = Counter(one.party for one in busy if one.is_active)
    waiting, queued = Counter(one.party for one in scheduler.waiting), Counter(one.party for one in scheduler._queued)
    for party in filter(None, {one.party for one in busy}):
        counts = active[party], waiting[party], queued[party]
        require((party.active, party.waiting, party.queued) == counts, "a party counts its sessions")


def validate_call(call: CallMachine) -> None:
    waits = call.waits or _Waits()
    named = [one for rivals in waits.by_name.values() for one in rivals]
    require({*named} == {one for one in waits.open if not one.is_sleep}, "each open wait for a signal is under its name")
    require(all(one.is_due and one in waits.open for one in waits.overdue), "an overdue wait is open and due")
    require(len({one.token for one in waits.signals}) == len(waits.signals), "no signal is listed twice")
    require(all(one.name == STOP or one.token not in waits.taken for one in waits.signals), "a taken signal is gone")
    require((waits.suspension is not None) == (call.phase is CallPhase.SUSPENDED), "exactly a suspended call has a suspension")
    require(call.phase is not CallPhase.RUNNING or stop_of(call.seq) not in waits.signals, "a stored stop is due or delivered")
    require(call.phase is not CallPhase.RUNNING or not waits.stop_seq, "a call that knows of its stop begins no other event")
    if call.task is not None:
        require((call.task.stage is ENDED) == call.is_over, "a task's stages end with its call")
        validate_task(call.task)


def validate_task(task: TaskMachine) -> None:
    stage, queue = task.stage, task.queue
    require(task._queued_steps == sum(one.depth for one in queue), "the queued steps are those around the waits")
    require(task._steps_before_work == sum(one.precedes_step for one in queue), "each unbegun step has its wait")
    require(task._turns == sum(one.state is QueueState.HAS_TURN for one in queue), "each turn has its wait")
    require(0 <= task._own_class_waits <= task.waits, "a wait ends once")
    require(task.departure is Departure.DUE or not task._left_steps, "a call with a step that was left is due to leave")
    require({*task.paused} <= {one for some in task.sleepers.values() for one in some}, "a paused timeout has a sleeper")
    if stage < WORKING:
        require(not (task.has_begun or task.steps or task.waits or queue or task.uses), "nothing precedes the beginning")
    elif stage is not ENDED:
        require(task.has_begun, "a call works only after its beginning")
        require(task.is_queued == (bool(queue) and task._queued_steps >= len(task.steps)), "it is queued if its steps are")
        expected = _ACTIVITIES[task._activity()]
        require(stage is expected or (stage, expected) == (TaskStage.LENDING, TaskStage.QUEUED), "its stage is its activity")


def validate_running(calls: RunningCalls) -> None:
    for one in calls._table.running.values():
        validate_call(one.call.machine)
        _validate_places(one.places)


def _validate_places(places: CallPlaces) -> None:
    """A call holds nothing that it does not need."""
    if (stage := places._machine.stage) is not ENDED and not places.taking.is_running:
        needs, has_permit = NEEDS[stage], places.permit is not None and places.permit.is_held
        require(
            needs.slot is PlaceNeed.HOLD or places.slot.state is not TicketState.HOLDING, "a call in {} has no slot", stage.name
        )
        require(needs.permit is PlaceNeed.HOLD or not has_permit, "a call in {} has no permit", stage.name)
