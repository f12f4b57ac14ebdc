"""A span's alarms are trimmed only when the workers of all shares have passed them."""

import pytest

from trilogue.actors.protocol.limits import DEFAULT_LIMITS
from trilogue.commits.commit import SPAN_US, GroupSessionNames, pack
from trilogue.durable.bookkeeping.checkpoints import Checkpoint
from trilogue.durable.workers.rules.dispatcher import Dispatcher

NAMES = GroupSessionNames("g", 0, 1)


@pytest.mark.parametrize(("frame", "span", "is_trimmed"), [(9, 5, False), (8, 6, False), (9, 6, True)])
def test_a_worker_waits_for_the_frame_and_the_span_of_the_other_shares(frame, span, is_trimmed):
    dispatcher = Dispatcher(NAMES, ["*"], lambda _: None, DEFAULT_LIMITS, "w", b"w")
    progress, effects = dispatcher.progress, dispatcher.effects
    dispatcher.now_us = 5 * SPAN_US
    dispatcher.set_shares(1)
    progress.checkpoint_loaded(effects.pop(), 1, pack(Checkpoint(9, 5, {}, ["*"], 0)))
    progress.alarms_loaded(effects.pop(), 5, [[1, NAMES.alarms(5), "x", 1, 1, 0, [0], [pack((5 * SPAN_US, "a"))]]], 9)
    dispatcher.now_us = 6 * SPAN_US
    progress.tick()
    progress.alarms_loaded(effects.pop(), 6, [])
    progress.tick()
    progress.checkpoint_loaded(effects.pop(), 1, pack(Checkpoint(frame, span, {}, ["*"], 0)))
    assert effects.pop().trims == [(NAMES.alarms(5), 2)] * is_trimmed
