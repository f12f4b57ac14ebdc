"""The dispatcher's part in erasures. Pure. This continues the dispatcher's rules:

42. A handler never gets an erased message: a commit skips it, like a deleted one. But a long event continues with its own copy
    (rule 37), unless it is parked. An actor does get an erased call, so that its caller gets an error.
"""

from collections.abc import Sequence
from itertools import takewhile

from trilogue.commits.commit import HandlerCommit
from trilogue.durable.workers.rules.effects import PendingRun
from trilogue.durable.workers.rules.long_calls import kept_message


def before_erased(commit: HandlerCommit, runs: Sequence[PendingRun]) -> list[PendingRun]:
    """Return the runs that a handler gets before it meets an erased message. If there are none, it skips the next message."""
    if runs[0].is_erased and commit.parked is None and (kept := kept_message(commit)) is not None:
        return [runs[0]._replace(bodies=[kept.body], headers=[kept.headers] if kept.headers else (), is_erased=False)]
    return [*takewhile(lambda run: not run.is_erased, runs)]
