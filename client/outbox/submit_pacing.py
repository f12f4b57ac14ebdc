"""Adapts the size of a partition's submissions to the load. Pure: the time is passed in.

For the client, the SessionActor and the stores, an extra submission costs far more than an extra message in a submission. So an
idle client submits at once, but while a submission has no response, new messages accumulate. After the response, they keep
accumulating until an iteration of the event loop adds none: an ack that wakes fifty callers gets their next fifty messages as
one submission. The delay ends at most `post_linger_s` after the previous submission, and the flow ends it for one that is
nearly full.

- **Urgency.** A message is *urgent* if it comes from `send`, calls an actor, or has a deadline, or if a `flush` waits for it.
  It shortens the limit to `send_linger_s`. Without one, a message for any partition counts as accumulating, because a program's
  posts are spread over all of them. While a `post_many` waits, only another such call counts, because it is a batch already.
- **Rounds.** Callers of durable actors are woken by their results, not by the ack, so the pacer waits for those. A method may
  be slow, so that lasts at most `RESULT_ROUND_TRIPS` times the ack's latency.
- **Pace.** While syncs are slow, acks carry the partition's pace (``protocol.timing.slow_syncs``). If sends keep arriving later
  than that after a submission, their callers are *independent* of its response, and the pace ends their delay. Callers that
  send again whenever they are woken stay in one submission, because two groups would wait for each other's syncs.
- **Groups.** Otherwise, `GROUP_CALLERS_MIN` waiting callers are worth a submission of their own, and twice as many are divided
  if nothing is in flight. The client, the SessionActor and the worker then work on different groups at the same time.
- **Extension.** A client with `PIPELINE_MESSAGES_MIN` messages in its outbox is *pipelining*. With one submission to each
  partition per `post_linger_s`, each further partition would make them all smaller. So unless a message is urgent, the delay
  lasts `post_linger_s` for each partition with waiting messages, up to `PARTITIONS_COUNTED_MAX`. It ends once the submission
  grows at less than half its average rate, because waiting then adds little.
"""

from collections.abc import Callable
from math import inf
from typing import Final

RESULT_ROUND_TRIPS: Final = 4
GROUP_CALLERS_MIN: Final = 96
PIPELINE_MESSAGES_MIN: Final = 256
EXTENDED_MESSAGES_MIN: Final = 4  # Fewer are no part of the pipeline.
PARTITIONS_COUNTED_MAX: Final = 16
INDEPENDENCE_MIN: Final = 8  # A submission with a late send adds two to the evidence, and any other subtracts one.


class Pacer:
    """Decides when one partition's waiting messages are submitted. Without arguments it delays nothing.

    The client passes two callbacks:

    - `submit_at(time)` schedules an attempt to submit.
    - `poll(pacer)` makes the client call `is_ready` after each loop iteration, and submit once that returns True.

    The outbox sets `has_grown` when it adds messages. It counts those that come from `send` in `awaited`, and sets `has_bulk`
    for those of `post_many`. The flow sets `has_urgent` when an urgent message can be submitted. It also sets `pipeline`, which
    returns the number of waiting messages, and the number of partitions that lengthen the delay (1 unless pipelining).
    """

    __slots__ = (
        "_counted",
        "_extended_until",
        "_had_only_posts",
        "_has_late_send",
        "_has_several_callers",
        "_independence",
        "_is_idle_for_sends",
        "_is_polled",
        "_poll",
        "_post_linger_s",
        "_results_due",
        "_results_seen",
        "_results_until",
        "_round",
        "_round_began",
        "_send_linger_s",
        "_submit_at",
        "_submitted_at",
        "awaited",
        "has_bulk",
        "has_grown",
        "has_urgent",
        "pace_s",
        "pipeline",
    )

    def __init__(
        self,
        send_linger_s: float = 0.0,
        post_linger_s: float = 0.0,
        submit_at: Callable[[float], object] = lambda _: None,
        poll: Callable[[Pacer], object] = lambda _: None,
    ) -> None:
        self._send_linger_s = send_linger_s
        self._post_linger_s = post_linger_s
        self._submit_at = submit_at
        self._poll = poll
        self._submitted_at = -inf  # Time of the previous submission, from which the batching delay is measured.
        self._has_several_callers = False
        self._is_polled = False
        self._had_only_posts = False  # True if no caller of `send` waited for the last submission.
        self._is_idle_for_sends = False  # True while only the posts to other partitions keep the delay from ending.
        self.has_grown = False
        self.has_bulk = False
        self.has_urgent = False
        self.awaited = 0
        self._round = 0  # A round is one submission with its results.
        self._results_due = 0
        self._results_seen = 0
        self._round_began = self._results_until = -inf
        self.pace_s = 0.0  # That of the last ack, or 0 if it had none.
        self._independence = 0
        self._has_late_send = False
        self.pipeline: Callable[[], tuple[int, int]] = lambda: (0, 1)
        self._counted = 0  # The waiting messages when the submission's growth was last checked.
        self._extended_until = -inf  # When to check again whether the delay is extended.

    def messages_max(self, *, is_idle: bool) -> int | None:
        """Return the next submission's limit, if its callers form two groups. `is_idle` means that nothing is in flight."""
        if is_idle and self.awaited >= 2 * GROUP_CALLERS_MIN and self._post_linger_s and not self.pace_s:
            return self.awaited // 2
        return None

    def delays(self, now: float) -> bool:
        """Return whether waiting messages must be held back for now. If so, schedule another attempt to submit them."""
        is_urgent = self.awaited or self.has_urgent
        if (is_urgent and self._is_idle_for_sends) or (self.awaited >= GROUP_CALLERS_MIN and not self.pace_s):
            return False
        due = self._submitted_at + (self._send_linger_s if is_urgent else self._post_linger_s)
        if self._results_until > now:
            due = self._results_until
        if self.pace_s and self.awaited and now < due and not self._is_polled:
            paced = self._round_began + self.pace_s
            may_be_woken = self._results_due > 0 and self._results_seen > 0
            self._has_late_send |= now >= paced and not may_be_woken
            if self._independence >= INDEPENDENCE_MIN:
                due = min(due, paced)
        if now >= due > -inf and not is_urgent:
            due = self._extended(now)
        if now >= due:
            if due > -inf:
                self.release()
            return False
        self._submit_at(due)
        return True

    def _extended(self, now: float) -> float:
        """Extend a delay that has otherwise ended. Counting is costly, so it happens once per `post_linger_s`."""
        if now >= self._extended_until:
            messages, partitions = self.pipeline()
            if 2 * (messages - self._counted) * (now - self._submitted_at) < messages * self._post_linger_s:
                partitions = 1
            self._counted = messages
            ends_at = self._submitted_at + self._post_linger_s * min(partitions, PARTITIONS_COUNTED_MAX)
            self._extended_until = min(now + self._post_linger_s, ends_at)
        return self._extended_until

    def submitted(self, now: float, *, has_waiting: bool) -> None:
        """Record a submission. The next delay begins once all waiting messages have been submitted."""
        self.has_bulk &= has_waiting
        self.has_urgent &= has_waiting
        if self.pace_s:
            self._independence = min(max(self._independence + (2 if self._has_late_send else -1), 0), 2 * INDEPENDENCE_MIN)
            self._has_late_send = False
        if self._post_linger_s and not has_waiting:
            self._submitted_at = self._round_began = now
            self._counted = 0
            self._extended_until = -inf
            self._had_only_posts = not self.awaited
            self._is_idle_for_sends = False
            self.awaited = 0

    def submits_alone(self, now: float) -> bool:
        """Return whether the client's only pending message may skip batching.

        It may not if other callers are about to send too.
        """
        if self._post_linger_s:
            if self._has_several_callers or self._results_until > now:
                return False
            self._submitted_at = self._round_began = now
            self._had_only_posts = self._is_idle_for_sends = False
        return True

    def responded(self, messages: int, *, has_waiting: bool, is_outbox_empty: bool = True) -> None:
        """Record that the SessionActor has acked this many messages, and that their callers were woken."""
        if self._results_due:
            self._submitted_at = -inf
            if has_waiting:
                self._submit_at(self._results_until)
        elif has_waiting or is_outbox_empty or not self._had_only_posts:
            self._wake(messages, has_waiting)
        else:
            self._is_idle_for_sends = True
            self._wake(messages, True)

    def expects_result(self, now: float) -> int:
        """Record that an acked message is a call whose caller still waits. Pass the return value to `got_result`."""
        if self._results_until <= now:
            self._round += 1
            self._results_due = 0
            self._results_seen = 0
            self._results_until = now + min(RESULT_ROUND_TRIPS * (now - self._round_began), self._post_linger_s)
        self._results_due += 1
        return self._round

    def got_result(self, round_number: int, *, has_waiting: bool) -> None:
        """Record that a call's result has woken its caller."""
        if round_number == self._round and self._results_due:
            self._results_due -= 1
            self._results_seen += 1
            if not self._results_due:
                self._wake(self._results_seen, has_waiting)

    def _wake(self, callers: int, has_waiting: bool) -> None:
        self._has_several_callers = callers > 1
        if not has_waiting:
            self._submitted_at = self._results_until = -inf
        elif max(self._submitted_at, self._results_until) > -inf and not self._is_polled:
            self._is_polled = True
            self.has_grown = False
            self._poll(self)

    def is_ready(self, *, has_outbox_grown: bool = False, has_new_bulk: bool = False) -> bool:
        """Return whether to submit now. Call this once per event loop iteration after a response.

        The arguments say whether that iteration has enqueued any message, and whether it has enqueued a `post_many`.
        """
        if self.has_bulk and not self.awaited:
            is_growing = has_new_bulk
        else:
            is_growing = self.has_grown or (has_outbox_grown and not self.awaited and not self.has_urgent)
        if is_growing:
            self.has_grown = False
            return False
        self.release()
        self._is_polled = False
        return True

    def release(self) -> None:
        """End the batching delay for all waiting messages, for example because the last submission will never be acked."""
        self._submitted_at = -inf
        self._results_until = -inf
        self._results_due = 0
        self._is_idle_for_sends = False
