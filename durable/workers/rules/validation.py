"""The invariants that hold between two inputs of the ``dispatcher``. Simulations check them after every input. Pure."""

from collections.abc import Iterator, Mapping
from itertools import pairwise

from trilogue.actors.protocol.invariants import require, violated
from trilogue.durable.workers.rules.effects import HandledSession
from trilogue.durable.workers.rules.partition_progress import Sessions
from trilogue.durable.workers.rules.phases import BLOCKED, IDLE, READY, RUNNING, TRANSITIONS, Phase


def validate_sessions(sessions: Sessions, idle: Mapping[str, HandledSession], idle_bytes: int) -> None:
    """Raise `InvariantBroken` unless each session fits its phase, and the dispatcher's collections agree with the sessions."""
    busy = sessions.busy.values()
    for handled in (*busy, *idle.values()):
        if handled.machine is not None:
            handled.machine.validate()
        for holds, rule in _rules_of(handled):
            if not holds:
                violated("session {!r} in phase {} breaks the rule: {}", handled.session, handled.phase.name, rule)
    require(all(one.phase is not IDLE for one in busy), "a busy session is not idle")
    require(all(one.phase is IDLE and sessions.owns(one.session) for one in idle.values()), "the cache has own, idle sessions")
    require(idle_bytes == sum(one.commit_bytes for one in idle.values()), "the cache's size is that of its commits")
    require(sessions.busy.keys().isdisjoint(idle), "a busy session is not cached")
    require(sessions.busy.keys().isdisjoint(sessions.backlog.queued), "a busy session has taken its queued runs")
    sessions.scheduler.validate(busy)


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
