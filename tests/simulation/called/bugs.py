"""Planted bugs for the simulation of calls. Each removes one rule by patching a function's source, and must be detected."""

from handled.bugs import Bug

from trilogue.actors.protocol.delivery.result_waiters import ResultWaiters
from trilogue.actors.session.call_results import CallResults
from trilogue.actors.session.open_partition import OpenPartition
from trilogue.commits.commit import HandlerCommit
from trilogue.durable.handlers.method_runner import ActorRunner
from trilogue.durable.workers.calls.handler_call import HandlerCall
from trilogue.durable.workers.rules import dispatcher, failed_events
from trilogue.durable.workers.rules.dispatcher import Dispatcher
from trilogue.durable.workers.rules.failed_events import Failures

BUGS = {
    # the worker
    "a commit omits the new results": Bug(0, dispatcher, "commit_after", "(result.results,", "({},"),
    "a commit without new results drops the old ones": Bug(
        1, dispatcher, "commit_after", "result.results or last.archive", "result.results"
    ),
    "results are dropped before they are archived": Bug(0, HandlerCommit, "next_results", "if not is_archived:", "if False:"),
    "archived results reuse a number": Bug(2, HandlerCommit, "next_results", "n + is_due", "1"),
    "a loaded commit is not archived": Bug(
        5, Dispatcher, "loaded", "commit.writes(self._names, handled.session)", "commit.sends"
    ),
    "an operator drops the results": Bug(1, HandlerCommit, "skipped", "_replace(", "_replace(results={}, "),
    "a call that fails after it returned keeps its value": Bug(
        16,
        HandlerCall,
        "_result",
        "self.cursor + 1 in results",
        "False",
    ),
    "a failed call keeps its state": Bug(
        1,
        HandlerCall,
        "run",
        "self.outcome = await self._raised(",
        "self._done_state = __import__('msgpack').packb({'entries': [*map(str, context.state.entries)]}); "
        "self.outcome = await self._raised(",
    ),
    "a failed call keeps its schedules": Bug(
        1,
        HandlerCall,
        "_result",
        "timers = self.timers.finished()",
        "self.timers.finish_event(); timers = self.timers.finished()",
    ),
    "an error is not a result": Bug(1, Failures, "_give_up", "commit, results, self._limits)", "commit, {}, self._limits)"),
    "an error drops the results before it": Bug(10, failed_events, "_answered", "{**results, **answers}", "answers"),
    "an error is not sent to on_error": Bug(3, Failures, "_give_up", "[*sends, *answer.sends]", "sends"),
    "a result is not sent to reply_to": Bug(3, ActorRunner, "_finish", "_receivers_in(running, call).reply_to", "None"),
    "an actor's own schedule is lost": Bug(2, ActorRunner, "schedule_own", "scheduled_calls.apply(", "(lambda *_: None)("),
    # the SessionActor
    "a repeated call gets no lookup": Bug(10, ResultWaiters, "acked", "if duplicate:", "if False:"),
    "a late waiter gets no second lookup": Bug(15, ResultWaiters, "_end_waits", "None and is_late", "None and False"),
    "a waiter is answered too early": Bug(1, ResultWaiters, "_resolve", "seq > cursor", "seq > cursor + 1"),
    "late waiters stay unsorted": Bug(83, ResultWaiters, "_resolve", "if not actor.is_sorted:", "if False:"),
    "a new call waits behind a later seq": Bug(352, ResultWaiters, "acked", "if actor.waiters and", "if False and"),
    "a full connection loses its result": Bug(4, ResultWaiters, "_end_waits", "lookups.append(", "is_late and lookups.append("),
    "a closed connection ends the waits of others": Bug(2, ResultWaiters, "_remove", "if not sources:", "if True:"),
    "a lookup reads the archive first": Bug(
        35,
        CallResults,
        "_find",
        "commit = await ",
        "early = {seq: await self._archived(archive, seq, 0) for seq in seqs}; commit = await ",
        (("older = await self._archived(archive, seq, identity)", "older = early[seq]"),),
    ),
    "a lookup gives up on a trimmed commit": Bug(2, OpenPartition, "newest_body", "tried = head", "break"),
    "a lookup reads only the newest archive": Bug(10, CallResults, "_archived", "found = results", "break"),
    "an absent call is reported after its ack": Bug(
        43,
        CallResults,
        "_find",
        "await self._partition.load([session], lambda heads: self._answer_absent(lookup, heads[0]))",
        "head = await self._head(session); await self._partition.newest_body(commits); self._answer_absent(lookup, head)",
    ),
}
