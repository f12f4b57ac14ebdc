"""Replaying ordinary frames in batches gives the same result as replaying them one by one."""

from collections import deque
from pathlib import Path
from typing import Any

import pytest

from trilogue import wire
from trilogue.actors.journal.identity import open_identity
from trilogue.actors.journal.journal import Journal
from trilogue.actors.journal.media.files import FilesMedium
from trilogue.actors.protocol.format.frames import encode_frame
from trilogue.actors.protocol.limits import DEFAULT_LIMITS
from trilogue.actors.protocol.storage.store_state import RespondEffect, WriteFrame
from trilogue.actors.store.contents import StoreContents
from trilogue.actors.store.write_queue import record_of

LOG_ID, WRITER = 7, (0, 1, "w")


def opened(directory: Path, *, summaries: bool) -> tuple[Journal, StoreContents, int]:
    """Open the journal, and return it with its contents and the number of replay steps."""
    held, entries, medium = StoreContents(LOG_ID, DEFAULT_LIMITS), [], FilesMedium(directory, 1 << 20)
    identity = open_identity(medium, cluster="c", log_id=LOG_ID, fresh_store="a" * 32)
    journal = Journal.open(medium, identity, lambda entry: entries.append(held.replay(entry)), summaries=summaries)
    return journal, held, len(entries)


def says(held: StoreContents) -> Any:
    state, places = held.state.partition(0), held.places[0]
    frames = [(state.crc_at(index), places.at(index)) for index in range(1, state.last_index + 1)]
    return state.base, places.base, state.committed_upto, state.last_epoch, state.older, held.filled, frames


@pytest.mark.parametrize("summarised", [False, True])
def test_backfilled_store_is_replayed_in_a_few_batches(tmp_path: Path, summarised: bool) -> None:
    frames, crcs = [], [0]
    for index in range(1, 601):
        frame, crc = encode_frame(
            log_id=LOG_ID, partition=0, epoch=1, index=index, prev_crc=crcs[-1], count=0, committed_upto=index - 1, payload=b"x"
        )
        frames.append(frame)
        crcs.append(crc)
    journal, held, _ = opened(tmp_path, summaries=False)
    for event in (
        wire.Fence(*WRITER, ""),
        wire.Append(*WRITER, frames[:200]),
        wire.Join(*WRITER, "", 1, 401, crcs[400], []),
        wire.Append(*WRITER, frames[400:500]),
        wire.Fill(*WRITER, frames[300:400]),
        wire.Append(*WRITER, frames[500:]),
        wire.Fill(*WRITER, frames[:300]),
    ):
        writes = [effect for effect in held.state.handle(event) if not isinstance(effect, RespondEffect)]
        held.stored(writes, journal.append([one.frame if isinstance(one, WriteFrame) else record_of(one) for one in writes]))
    if summarised:
        journal.close_segment(1)
        deque(journal.summarise(1))
    journal.close()
    assert held.is_whole(0)
    for summaries in (False, True):
        journal, again, steps = opened(tmp_path, summaries=summaries)
        journal.close()
        assert says(again) == says(held)
        assert steps < 10 if summaries else steps > 600
