"""Planted bugs for the handler simulation. Each removes one rule by patching a function's source, and must be detected."""

from collections.abc import Callable
from contextlib import AbstractContextManager
from typing import Any, NamedTuple
from unittest.mock import patch

import invariants
from handled.seeded_run import play
from source_patches import patched
from trilogue.actors.protocol.delivery import feeds
from trilogue.actors.protocol.delivery.feeds import Feeds
from trilogue.client.commit_io.partition_io import PartitionAccess
from trilogue.commits import commit_codec
from trilogue.commits.chunked_log import LogsWrite
from trilogue.commits.commit import GroupSessionNames, HandlerCommit
from trilogue.durable.bookkeeping.checkpoints import Checkpoint
from trilogue.durable.workers.calls.handler_call import HandlerCall
from trilogue.durable.workers.rules import dispatcher
from trilogue.durable.workers.rules.dispatcher import Dispatcher
from trilogue.durable.workers.rules.failed_events import Failures
from trilogue.durable.workers.rules.partition_progress import PartitionProgress
from trilogue.durable.workers.rules.state_keeper import StateCache

SEEDS = 20_000


class Bug(NamedTuple):
    """A source patch. `seed` detected the bug last time, so it is tried first. `also` has further (right, wrong) pairs."""

    seed: int
    owner: Any
    function: str
    right: str
    wrong: str
    also: tuple[tuple[str, str], ...] = ()


BUGS = {
    "a conflict counts as success": Bug(27, Dispatcher, "_settle", "not outcome.code and ", ""),
    "a duplicate counts as success": Bug(40, Dispatcher, "_settle", " and not outcome.duplicate", ""),
    "a conflict retries with the next number": Bug(
        2,
        Dispatcher,
        "commit_written",
        "self._supersede(handled, commit, waiter)",
        "handled.number += 1; write.waiter and self.effects.append(ResumeCallEffect(write.waiter, False))",
    ),
    "the newest commit is trimmed": Bug(0, Dispatcher, "_settle", "(session, number)", "(session, number + 1)"),
    "sends leave before their commit": Bug(
        2,
        Dispatcher,
        "_commit",
        "self._write(",
        "early = HandledSession(handled.session, handled.name, handled.sender, handled.handler, READY, commit); "
        "early.unsent = commit.sends; self._send(early); early.sends_in_flight += 1; self._write(",
    ),
    "the next commit does not wait for sends": Bug(
        1, Dispatcher, "_advance", "elif handled.unsent:", "elif handled.unsent and commit and handled.head <= commit.cursor:"
    ),
    "a loaded commit is not sent again": Bug(3, Dispatcher, "loaded", "commit.writes(self._names, handled.session)", "()"),
    "a send without a response is dropped": Bug(
        121, Dispatcher, "sent", "self.effects.append(write)", "self.sent(write, RunOutcome(Code.OK, 0, False))"
    ),
    "a send is numbered when it leaves": Bug(1, Dispatcher, "_send", "= send\n", "= send[0], self.now_us, 1, send[3]\n"),
    "forgotten numbers begin at 1 again": Bug(7, HandlerCommit, "_numbering", "if number == 1 else number", ""),
    "an operator drops the sends": Bug(3545, HandlerCommit, "paused", "_replace(", "_replace(sends=(), "),
    "no second alarm is set": Bug(42, Dispatcher, "_begin_next", "commit.timers and not commit.alarm_us", "False"),
    "a trimmed commit is not looked up again": Bug(82, PartitionAccess, "newest", "if head != heads[session]", "if False"),
    "commits are stored in another partition": Bug(
        10,
        GroupSessionNames,
        "commits",
        "self._here(",
        "GroupSessionNames('g', (self.partition + 1) % self.partitions, self.partitions)._here(",
    ),
    "expired messages are handled again": Bug(3745, Dispatcher, "loaded", "if number:", "if False:"),
    "feed batches with a gap are kept": Bug(24, Dispatcher, "_keep", "not follows or ", ""),
    "a group that starts now reads old messages": Bug(13, Dispatcher, "loaded", "if self.progress.begin else", "if False else"),
    "a checkpoint omits busy sessions": Bug(3, PartitionProgress, "_write_checkpoint", "self._span, busy,", "self._span, {},"),
    "a checkpoint forgets where to begin": Bug(
        108, PartitionProgress, "checkpoint_loaded", "session, begins_after)", "session)"
    ),
    "a checkpoint passes the gap": Bug(
        13, PartitionProgress, "_write_checkpoint", "self._begun_frame", "self._sessions.backlog.oldest_frame or self.frame"
    ),
    "a new pattern ignores old messages": Bug(42, PartitionProgress, "checkpoint_loaded", "else self.begin", "else part.frame"),
    "a parked session leaves no note": Bug(11, Dispatcher, "_commit", "(self._names.parked, handled.session.encode())", ""),
    "an alarm trusts the commit in memory": Bug(1, Dispatcher, "fire_alarm", "= True,", "= handled.commit is None,"),
    "alarm spans are skipped": Bug(2, PartitionProgress, "tick", "min(span, self._span + 1)", "span"),
    "alarms that come during a read are dropped": Bug(53, PartitionProgress, "take_alarms", "self._loading.last", "self._span"),
    "alarms are trimmed when they are read": Bug(
        51,
        PartitionProgress,
        "alarms_loaded",
        "self.take_alarms(run)",
        "self.take_alarms(run); self._sessions.effects.append(TrimSessionEffect(run.session, run.first_seq + 1))",
    ),
    "a timer is kept after it fires": Bug(2, HandlerCall, "run", "self.timers.drop(self._effect.timer)", "pass"),
    "a timer comes before a message with steps": Bug(
        359,
        dispatcher,
        "next_events",
        "return commit.steps_timer, runs[:1]",
        "return commit.steps_timer or min(commit.timers, default=''), runs[:1]",
    ),
    "a step is not stored": Bug(2, HandlerCall, "keep", "if not self.machine.is_over:", "if False:"),
    "sends of a failed event leave": Bug(
        1, HandlerCall, "_result", "= self._done_sends, []", "= self._done_sends + self.sends, []"
    ),
    "the feed forgets what it has dropped": Bug(36, Feeds, "_above", "max(one.came_at, self._dropped)", "one.came_at"),
    "a claim is ignored": Bug(44, Dispatcher, "_begin_next", "claim.token != self._token", "False"),
    "a step begins without a claim": Bug(80, HandlerCall, "check_newest", "if self.can_claim:", "if False:"),
    "a stored step ends the claim": Bug(
        44, Dispatcher, "_commit_progress", "parked, claim)", "parked, claim if result.is_claim else None)"
    ),
    "a claim never expires": Bug(40, dispatcher, "watch_claim", "expired=handled.number", ""),
    "a changed commit is not loaded": Bug(10, Dispatcher, "checked", "self._supersede(handled)", "pass"),
    "deaths are not counted": Bug(
        77, Dispatcher, "_commit_progress", "deaths_of(handled, last) if result.is_claim else result.deaths", "0"
    ),
    "suspect messages share a call": Bug(13, dispatcher, "guarded", "1 if is_suspect else ", ""),
    "a careful worker does not claim": Bug(13, dispatcher, "guarded", "is_suspect and not is_careful", "is_suspect"),
    "a hung call is not cancelled": Bug(
        10, Dispatcher, "_watch_call", "self.effects.append(CancelCallEffect(handled))", "pass"
    ),
    "an operator's alarm checks no call": Bug(10, Dispatcher, "fire_alarm", "machine.commit_doubted()", "pass"),
    "a slow call holds up the alarms": Bug(61, Dispatcher, "still_running", "self.scheduler.begin_wait(handled)", "pass"),
    "a retry never becomes due": Bug(1, Dispatcher, "_begin_next", "not 0 < parked.retry_us <= self.now_us", "True"),
    "stored attempts are forgotten": Bug(1, Failures, "after_failure", "before.attempts,", "0,"),
    "a dead letter is not sent": Bug(1, Failures, "_give_up", "[*sends, (target, encoded)]", "sends"),
    "a dead letter's event is not skipped": Bug(1, Failures, "_give_up", "skipped()", "retried()"),
    "an unresponsive worker keeps its partition": Bug(222, Feeds, "_assign", "one.since_ms > silent_ms", "True"),
}
# These are detected only if workers divide a partition.
SHARES_BUGS = {
    "a call in a lost share is not checked": Bug(287, Dispatcher, "still_running", "not self.owns(handled.session)", "False"),
    "a checkpoint drops the others' busy sessions": Bug(322, Checkpoint, "merged", "{**busy, **own.busy}", "own.busy"),
    "a checkpoint counts for all shares": Bug(
        149, Checkpoint, "merged", "ALL_SHARES & ~shares", "0", (("(shares),", "(ALL_SHARES),"),)
    ),
    "a worker resumes from its latest part": Bug(
        149, PartitionProgress, "checkpoint_loaded", "self.frame = min(", "self.frame = max("
    ),
    "a worker goes on when its shares change": Bug(
        1,
        Dispatcher,
        "set_shares",
        "self.progress.restart()",
        "(self.progress.frame is None or not shares) and self.progress.restart()",
    ),
    "an alarm goes to the share of its own session": Bug(1, feeds, "share_of_run", "session.startswith(ALARMS)", "False"),
    "an unresponsive worker keeps its shares": Bug(543, Feeds, "_assign", "one.since_ms > silent_ms", "True"),
}
# These are detected only if runs wait in the backlog.
BACKLOG_BUGS = {
    "a checkpoint passes the backlog": Bug(108, PartitionProgress, "_write_checkpoint", "self._begun_frame", "self.seen_frame"),
    "a refused run is not read again": Bug(25, Dispatcher, "_receive", "return is_whole", "return True"),
}

LOG_BUGS = {
    "spent chunks are known only in memory": Bug(6, commit_codec, "_folded", "logs.spent or None", "None"),
    "cached timers serve any manifest": Bug(30, StateCache, "_get", " or entry.manifest != manifest", ""),
    "the last spent chunk stays": Bug(0, LogsWrite, "stored", "old.last_seq + 1", "old.last_seq"),
}


def planted(bug: Bug) -> AbstractContextManager[None]:
    """Plant the bug in the product for the duration of the block."""
    return patched(bug.owner, bug.function, [(bug.right, bug.wrong), *bug.also])


def first_anomaly(bug: Bug, seeds: int = SEEDS, play: Callable[[int], Any] = play) -> tuple[int, str] | None:
    """Return the first seed that detects the bug and the anomaly found, or None if no seed does."""
    # The checker of outcomes must find the bug without help from the dispatcher's own validation.
    with planted(bug), patch.object(invariants, "validate_dispatcher", lambda _: None):
        return next(((seed, found[0]) for seed in (bug.seed, *range(seeds)) if (found := play(seed)[0])), None)
