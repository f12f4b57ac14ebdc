"""Deletes old messages as the `--keep` rules direct. Where no rule matches, `--keep-for` and `--keep-bytes` apply.

- The writer asks a store for the newest frame that is beyond the retention limits. It logs that frame's index as a low
  watermark (`Expiry`). Like a manual trim, the watermark takes effect when committed and never decreases. Stores reclaim the
  space later (``store.compactor``).
- Age is measured in log time (``timing.log_clock``), so a wrong clock cannot expire a recent message.
- Retention never removes data that handlers still need from internal sessions. The results of calls are kept for at least
  `key_honoured_ms` (`expiry_rules`).
- Each retention rule has its own watermark, and one `Expiry` record holds them all. The record is logged only if a watermark
  has advanced, so an idle partition stops logging records (``store.searches``). If the retention settings change while the
  watermarks are being computed, those watermarks are discarded.
- A *round* applies the settings to the frames that were committed when it began. If no store can respond, the round is soon
  repeated for the same frames. A store whose index lags behind a growing log therefore still gets there.
- Retention is *behind* by the time since the last finished round began, less the interval between rounds.
- Limits of age and size spare the actors with expired calls that have yet to run (``store.spared_actors``). If those are too
  many for one record, the round waits.

The writer also logs folds, so that the stores can remove what remains of deleted messages (``protocol.format.folds``):

- In a *sweep*, a store examines all sessions that may have deleted messages, and the writer logs the folds that it returns.
- The writer asks again only when those are committed. So each fold continues the session's previous one.
- Sweeps take at most 1 / `REST_FACTOR` of the time, apart from the pages that have yielded folds. A log that grows fast is
  swept without that rest (`hasten`).
- Nothing is folded while the disks are full, because folds would use the reserve.
- An unchanged log is swept at intervals that double, up to `IDLE_ROUNDS_MAX` rounds. A store finds a deletion only after it has
  flushed its index and closed a segment, and keys expire.
"""

import asyncio
import contextlib
import math
from collections.abc import Sequence
from functools import partial
from itertools import zip_longest
from typing import Final

from trilogue import wire
from trilogue.actors.config import SessionConfig
from trilogue.actors.net.connection import Refused
from trilogue.actors.net.request_strategies import retry_until
from trilogue.actors.protocol.errors import Unavailable
from trilogue.actors.protocol.format.records import EXPIRY, Expiry, ExpiryRule, Fold
from trilogue.actors.protocol.format.stored_kinds import STORED_KINDS, Lifetime
from trilogue.actors.protocol.ids import HIDDEN
from trilogue.actors.protocol.retention_policy import RetentionPolicy, RetentionRule, rules_of
from trilogue.actors.session.open_partition import OpenPartition

RETRY_S_MAX: Final = 1.0
SPARED_ACTORS_MAX: Final = 64  # Each read of a session passes their rules.
KEEP_ALL_BYTES: Final = 1 << 62
ANY_AGE_US: Final = 1 << 62
SUPERSEDED: Final = [f"{kind.prefix}*" for kind in STORED_KINDS if kind.lifetime is Lifetime.UNTIL_SUPERSEDED]
[ALL_RESULTS] = [f"{kind.prefix}*" for kind in STORED_KINDS if kind.lifetime is Lifetime.OF_RESULTS]
OTHERS: Final = "*"
REST_FACTOR: Final = 20
IDLE_ROUNDS_MAX: Final = 360


def expiry_rules(upto: int, results_upto: int, own: Sequence[ExpiryRule] = ()) -> tuple[ExpiryRule, ...]:
    """Return the rules that remove ordinary messages up to frame `upto`, and results up to frame `results_upto`.

    Internal sessions expire by their `Lifetime`. The user's `own` rules come after those for internal sessions, so that even a
    user's `*` does not match an internal session.
    """
    return (
        *(ExpiryRule(pattern, upto, kept=1) for pattern in SUPERSEDED),
        ExpiryRule(ALL_RESULTS, results_upto),
        *(ExpiryRule(f"{prefix}*", 0) for prefix in HIDDEN),
        *own,
        ExpiryRule(OTHERS, upto),
    )


class Retention:
    def __init__(self, partition: OpenPartition, config: SessionConfig) -> None:
        self._policy = RetentionPolicy()
        self._logged: Sequence[int] = ()  # the watermarks that were last logged; cleared when the policy changes
        self._spared: Sequence[ExpiryRule] = ()  # the rules for single actors that were last logged
        self.change(config)
        self._interval_s = config.limits.retention_look_ms / 1000
        self._results_us = config.limits.key_honoured_ms * 1000
        self._partition = partition
        self._log = partition.log
        self._time = partition.time
        self.floor = 0  # All ordinary messages up to this frame are deleted.
        self.problem = ""  # Why the current round has not finished, if that is known.
        self._clock = asyncio.get_running_loop().time
        self._done_s = self._clock()  # When the last finished round began.

    def change(self, config: SessionConfig) -> None:
        policy = RetentionPolicy(rules_of(config.keep_rules), config.keep_s, config.keep_bytes)
        if policy != self._policy:
            self._policy = policy
            self._logged = ()

    @property
    def keeps_all(self) -> bool:
        rules, keep_s, keep_bytes = self._policy
        return not keep_s and not keep_bytes and all(rule.is_forever for rule in rules)

    @property
    def behind_s(self) -> int:
        return 0 if self.keeps_all else max(0, int(self._clock() - self._done_s - self._interval_s))

    async def run(self) -> None:
        while True:
            await asyncio.sleep(self._interval_s)
            began_s = self._clock()
            enforce = partial(self._enforce, self._log.committed)
            await retry_until(math.inf, enforce, self._failed, lambda _: min(self._interval_s, RETRY_S_MAX))
            self.problem = ""
            self._done_s = began_s

    def _failed(self, error: Unavailable) -> None:
        self.problem = str(error)

    async def _enforce(self, committed: int) -> None:
        """Run one round for the frames up to `committed`. Raises `Unavailable` if it must be repeated."""
        if self.keeps_all or self._partition.move.refusal:
            return
        policy = self._policy
        own, rules = await self._watermarks(policy, committed)
        uptos = [one.upto for one in rules]
        has_risen = any(now > before for now, before in zip_longest(uptos, self._logged, fillvalue=0))
        if not (has_risen or self._spared):
            return
        spared = await self._spared_by(policy, rules, committed)
        if (has_risen or spared != self._spared) and policy == self._policy:
            if awaited := self._log.why_waiting():
                raise Unavailable(f"the partition waits for {awaited}")
            self._logged, self._spared = uptos, spared
            await self._partition.append(Expiry(EXPIRY, (*spared, *rules), self._time.now_us()))
            self.floor = max(self.floor, min(0 if one.kept else one.upto for one in (*spared, *own, rules[-1])))

    async def _spared_by(self, policy: RetentionPolicy, rules: Sequence[ExpiryRule], committed: int) -> tuple[ExpiryRule, ...]:
        """Return the rules that spare single actors. Raises `Unavailable` if those are too many."""
        counting = {one.pattern for one in policy.rules if not one.keep_s}
        asked = [one._replace(upto=0) if one.pattern in counting else one for one in rules]
        spared, above = set[ExpiryRule](), 0
        while True:
            found, above = await self._log.ask(wire.Spared(asked, above), committed)
            spared.update(map(ExpiryRule._make, found))
            if len(spared) > SPARED_ACTORS_MAX:
                text = f"more than {SPARED_ACTORS_MAX} actors, such as {min(spared).pattern!r}, have expired calls that wait"
                raise Unavailable(f"{text}: let those run, or give their class a longer rule with `trilogue up --keep`")
            if not above:
                return tuple(sorted(spared))

    async def _watermarks(self, policy: RetentionPolicy, committed: int) -> tuple[list[ExpiryRule], tuple[ExpiryRule, ...]]:
        """Return the user's rules with their current watermarks, and the full list of rules for the next `Expiry` record."""
        own: list[ExpiryRule] = []
        for rule in policy.rules:
            own.append(ExpiryRule(rule.pattern, 0, rule.last))
            if not rule.is_forever:
                upto = await self._last_expired(committed, self._limits_of(rule), expiry_rules(0, 0, own)[:-1])
                own[-1] = own[-1]._replace(upto=upto)
        rules = expiry_rules(0, 0, own)
        upto = 0
        results_upto = 0
        if policy.keep_s or policy.keep_bytes:
            upto = await self._last_expired(committed, self._limits_of_others(policy), rules)
        if upto:
            results = rules[: rules.index(ExpiryRule(ALL_RESULTS, 0)) + 1]
            results_upto = await self._last_expired(upto, (self._time.ago(self._results_us), KEEP_ALL_BYTES), results)
        return own, expiry_rules(upto, results_upto, own)

    def _limits_of(self, rule: RetentionRule) -> tuple[int, int]:
        return self._time.ago(rule.keep_s * 1_000_000) if rule.keep_s else ANY_AGE_US, KEEP_ALL_BYTES

    def _limits_of_others(self, policy: RetentionPolicy) -> tuple[int, int]:
        return self._time.ago(policy.keep_s * 1_000_000) if policy.keep_s else 0, policy.keep_bytes or KEEP_ALL_BYTES

    async def _last_expired(self, upto: int, limits: tuple[int, int], rules: Sequence[ExpiryRule]) -> int:
        """Ask for the newest frame that has expired under the last rule. `limits` is (cutoff in µs, bytes to keep)."""
        shape = [(one.pattern, one.kept) for one in rules]
        return await self._log.ask(wire.Old(*limits, shape), upto)


class Folding:
    def __init__(self, partition: OpenPartition) -> None:
        self._partition = partition
        self._log = partition.log
        self._clock = asyncio.get_running_loop().time
        self._start: str | None = None  # The name at which an interrupted sweep continues.
        self._rests_until_s = 0.0

    def hasten(self) -> None:
        """Sweep in the next round, because the log has grown by much since the last sweep (``store.pacing``)."""
        self._rests_until_s = 0.0

    async def run(self) -> None:
        swept_upto = idle_rounds = 0
        due_rounds = IDLE_ROUNDS_MAX
        while True:
            await asyncio.sleep(self._partition.limits.retention_look_ms / 1000)
            if self._clock() < self._rests_until_s:
                continue
            idle_rounds += 1
            committed = self._log.committed
            if committed > swept_upto or idle_rounds >= due_rounds:
                is_whole = self._start is None
                with contextlib.suppress(Unavailable, Refused):
                    rest_s = REST_FACTOR * await self._sweep()
                    self._rests_until_s = self._clock() + rest_s
                    due_rounds = 1 if committed > swept_upto else min(2 * due_rounds, IDLE_ROUNDS_MAX)
                    swept_upto = committed if is_whole else swept_upto
                    idle_rounds = 0

    async def _sweep(self) -> float:
        """Log all folds that are due. Return the seconds that were spent on pages without any."""
        log = self._log
        time = self._partition.time
        futile_s = 0.0
        while True:
            began_s = self._clock()
            keys_from_us = time.ago(self._partition.limits.key_kept_us)
            folds, start = await log.ask(wire.Folds(self._start or "", keys_from_us))
            took_s = self._clock() - began_s
            if not folds:
                futile_s += took_s
            elif not log.space.refusal and not log.why_waiting():
                records = (Fold._make(item)._replace(stored_at_us=time.now_us()) for item in folds)
                await asyncio.gather(*map(self._partition.append, records))
            else:
                raise Unavailable("the partition cannot log folds now")
            self._start = start
            if start is None:
                return futile_s
            await asyncio.sleep(took_s)  # This leaves the store's reader thread to others.
