"""The limits of plain fields and step results, and their replay."""

import os
from dataclasses import dataclass, field
from zlib import crc32

import pytest

from trilogue import App, CallFailed, Context, RetryPolicy, retried
from trilogue.testing import TestSystem

pytestmark = pytest.mark.real_clock

SIZE = 2_500_000
app = App("large")
seen = []


@app.actor
@dataclass
class Model:
    data: bytes = b""

    def keep(self, size: int) -> int:
        self.data = bytes(size)
        return size

    @retried(RetryPolicy(attempts=1))
    async def step(self, ctx: Context, size: int) -> int:
        return len(await ctx.once("make", bytes, size))


@app.actor
@dataclass
class Drawn:
    weights: bytes = field(default_factory=lambda: os.urandom(SIZE))

    async def rest(self, ctx: Context) -> None:
        noise = await ctx.once("noise", os.urandom, 9 << 20)
        seen.append((crc32(self.weights), crc32(noise)))
        await ctx.sleep("rest", 3600)


@pytest.mark.parametrize("method", ["keep", "step"])
def test_a_value_above_the_limit_fails_clearly(method):
    with TestSystem(app) as system:
        call = getattr(system.client.actor(Model, "a"), method)
        with pytest.raises(CallFailed, match=r"\(65.0 MiB\), but the limit is 64 MiB: split"):
            call(65 << 20)
        assert call(900_000) == 900_000


@pytest.mark.part("programs")
def test_a_large_default_and_a_large_result_are_equal_in_all_attempts(caplog):
    seen.clear()
    with TestSystem(app) as system:
        handle = system.client.actor(Drawn, "a").rest.start()
        system.settle()
        system.crash()
        system.advance(hours=1)
        handle.result()
        first, *later = seen
        assert {*later} == {first}
        assert crc32(app.state(system.client, "Drawn/a").weights) == first[0]
    assert "DurableList" not in caplog.text
