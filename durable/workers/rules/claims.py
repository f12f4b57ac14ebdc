"""How the ``dispatcher`` treats claims. Pure. This continues the dispatcher's rules:

*Claims* prevent duplicate work, and find events that kill workers. No guarantee of rules 1 to 16 depends on them.

17. Every commit that a call makes while it is still running has a claim. The call's last commit has none.
18. If another worker has claimed a session, the session waits. The wait ends when the commit changes, when that worker is dead,
    or after `feed_silent_ms`. To prevent this timeout, a worker that has lost the share renews the claims of its running
    calls.
19. A claim left by a dead worker counts as one *death* for the session. Any message that the dead worker's call may have
    received is then handled in a call of its own, which claims the session first. After `DEATHS_MAX` deaths without progress
    the event has failed permanently. While such a call waits for a named limit, its claim counts one death fewer.
20. While the dispatcher is *careful* (``recovery``), every call claims its session before it runs.
21. A call is cancelled when its commit is outdated. An operator's alarm makes the dispatcher check for a newer commit.
"""

from typing import Final

from trilogue.actors.protocol.limits import Limits
from trilogue.commits.commit import (
    HandlerCommit,
)
from trilogue.durable.workers.rules.effects import (
    CallHandlerEffect,
    Claiming,
    HandledSession,
)
from trilogue.durable.workers.rules.pending_events import runs_up_to

DEATHS_MAX: Final = 4
CLAIMED_MESSAGES_MAX: Final = 256  # Maximum messages for a call that claims its session before it runs.
CLAIM_POLL_MS: Final = 100


def watch_claim(handled: HandledSession, is_alive: bool, now_us: int, limits: Limits) -> None:
    """Note that another worker still has its claim. Mark the claim as dead or expired, or else delay the session (rule 18)."""
    assert handled.commit is not None
    if not is_alive:
        singly_upto = min(handled.head, handled.commit.cursor + CLAIMED_MESSAGES_MAX)
        handled.claims = handled.claims._replace(dead=handled.number, singly_upto=singly_upto)
        return
    if handled.claims.watched != handled.number:
        handled.claims = handled.claims._replace(watched=handled.number, watched_us=now_us)
    if abs(now_us - handled.claims.watched_us) >= 1000 * limits.feed_silent_ms:
        handled.claims = handled.claims._replace(expired=handled.number)
    else:
        handled.delay_ms = CLAIM_POLL_MS


def guarded(effect: CallHandlerEffect, is_careful: bool) -> CallHandlerEffect:
    """Decide how a call claims its session, and limit its messages (rules 19 and 20)."""
    handled = effect.handled
    cursor = effect.commit.cursor
    deaths = deaths_of(effect.handled, effect.commit)
    claim = effect.commit.claim
    # The worker whose claim has expired may just be slow. A claim that replaced an expired one is never replaced in turn,
    # or two slow workers could preempt each other forever.
    if claim is not None and handled.claims.expired == handled.number and (claim.is_seized or not is_careful):
        return effect._replace(claiming=Claiming.NEVER)
    is_suspect = deaths > 0 or cursor < handled.claims.singly_upto
    if not is_suspect and not is_careful:
        return effect
    runs = runs_up_to(effect.runs, cursor + (1 if is_suspect else CLAIMED_MESSAGES_MAX))
    return effect._replace(runs=runs, claiming=Claiming.FIRST, deaths=deaths)


def deaths_of(handled: HandledSession, commit: HandlerCommit) -> int:
    """Return how many workers have died since the session last made progress. `commit` must be `handled.commit`."""
    return 0 if commit.claim is None else commit.claim.deaths + (handled.claims.dead == handled.number)
