"""While a replica is behind, the heaviest senders wait. The others do not, and nobody is stopped."""

import pytest

from trilogue.actors.protocol.replication.sender_limit import SenderLimit

pytestmark = pytest.mark.quick

KIB, MIB = 1024, 1024 * 1024
TICKS_PER_S = 100


class Senders:
    """Each sender offers its rate in small submissions, and sends none while it must wait."""

    def __init__(self, **bytes_per_s):
        self.offered = bytes_per_s
        self.limit = SenderLimit(0.0)
        self.ticks = 0
        self.is_needed = True
        self.waits_until_s = dict.fromkeys(bytes_per_s, 0.0)

    def run(self, seconds, *, is_behind):
        """Return each sender's rate in the last of these seconds."""
        for _ in range(seconds):
            sent = dict.fromkeys(self.offered, 0)
            for _ in range(TICKS_PER_S):
                self.ticks += 1
                now_s = self.ticks / TICKS_PER_S
                for name, rate in self.offered.items():
                    if now_s >= self.waits_until_s[name]:
                        sent[name] += rate // TICKS_PER_S
                        self.waits_until_s[name] = now_s + self.limit.sent(name, rate // TICKS_PER_S, now_s)
            self.is_needed = self.limit.review(now_s, is_behind=is_behind)
        return sent


def test_each_review_halves_the_heaviest_sender_and_spares_a_light_one():
    senders = Senders(heavy=8_000_000, light=100_000)
    rates = [senders.run(1, is_behind=True) for _ in range(4)]
    assert [one["heavy"] for one in rates] == pytest.approx([8e6, 4e6, 2e6, 1e6], rel=0.25)
    assert [one["light"] for one in rates] == [100_000] * 4


@pytest.mark.parametrize(("count", "least_bytes_per_s"), [(1, 60 * KIB), (100, 15 * KIB)])
def test_sending_continues_if_the_replica_never_catches_up(count, least_bytes_per_s):
    senders = Senders(**{f"sender{k}": 400_000 for k in range(count)})
    rates = senders.run(15, is_behind=True)
    assert all(least_bytes_per_s <= rate <= 128 * KIB for rate in rates.values())


def test_the_limit_ends_once_the_replica_has_caught_up():
    senders = Senders(heavy=8_000_000)
    senders.run(5, is_behind=True)
    assert senders.run(1, is_behind=False)["heavy"] < 1_000_000
    assert senders.is_needed
    assert senders.run(7, is_behind=False) == {"heavy": 8_000_000}
    assert not senders.is_needed


def test_a_large_submission_waits_briefly_and_leaves_no_debt():
    senders = Senders(heavy=400_000)
    senders.run(5, is_behind=True)
    assert senders.limit.sent("heavy", 100 * MIB, 5.0) == 0.5
    assert senders.limit.sent("heavy", 100, 6.0) == 0
