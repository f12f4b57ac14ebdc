"""A point in a handler's code keeps its identity when comments, the layout or other statements change."""

import sys
from types import SimpleNamespace

from trilogue.durable.replay.code_positions import await_position, emit_position

FIRST = """
async def work(ctx, pause):
    ctx.emit(1)
    await pause
    try:
        ctx.emit(2); ctx.emit(3)
        await pause
    finally:
        ctx.emit(4)
        await pause
"""
EDITED = """
async def work(ctx, pause):
    # A comment.
    ctx.emit(
        1
    )
    size = len("a statement")

    await pause
    try:
        ctx.emit(2)
        ctx.emit(
            size
        )
        await (
            pause
        )
        raise KeyError
    finally:
        ctx.emit(4)
        await pause
"""


class Pause:
    def __await__(self):
        yield


def positions(source):
    names, emits, awaits = {}, [], []
    exec(source, names)
    work = names["work"](SimpleNamespace(emit=lambda _: emits.append(emit_position(sys._getframe(1)))), Pause())
    for _ in range(3):
        work.send(None)
        awaits.append(await_position([work.cr_frame]))
    work.close()
    return emits, awaits


def test_points_differ_from_each_other_and_survive_an_edit():
    emits, awaits = positions(FIRST)
    assert (len({*emits}), len({*awaits})) == (4, 3)
    assert positions(EDITED) == (emits, awaits)
