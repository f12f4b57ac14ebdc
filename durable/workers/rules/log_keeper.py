"""The dispatcher's part in record logs (``commits.chunked_log``). Pure. This continues the dispatcher's rules:

*Journals and timers*
30. A commit's record logs are read before its next event is chosen. If that commit proves outdated, the newest is loaded. If
    chunks of the newest are missing, the session is parked.
31. A commit's new chunks are stored before it is written. If that fails, the commit counts as refused (rule 2).
32. A session stays busy until its spent chunks are trimmed. So the next worker trims them if this one crashes.
"""

from trilogue.commits.chunked_log import MISSING_JOURNAL, MISSING_TIMERS, with_index
from trilogue.commits.commit import HandlerCommit, Parked
from trilogue.commits.timers import UnreadTimers
from trilogue.durable.workers.rules.state_cache import StateCache


def with_cached_timers(cache: StateCache, session: str, commit: HandlerCommit) -> HandlerCommit:
    """Return the commit with the timers of its log, if they are cached."""
    index = cache.get_timers(session, commit.logs.timers) if commit.logs and commit.logs.logged_timers is None else None
    return commit if index is None else with_index(commit, index)


def parked_without_log(commit: HandlerCommit, now_us: int) -> HandlerCommit:
    """Return the commit that parks a session, because its `unread_log` lacks chunks (rule 30)."""
    if isinstance(commit.timers, UnreadTimers):
        parked = Parked(MISSING_TIMERS, now_us, commit.cursor)
    else:
        parked = Parked(MISSING_JOURNAL, now_us, commit.cursor + (not commit.steps_timer), commit.steps_timer, attempts=1)
    return commit._replace(parked=parked, claim=None)
