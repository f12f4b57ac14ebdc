"""Run the ``calls`` simulation with commits so small that each call passes large values to a second actor and back."""

from dataclasses import dataclass, field

from real_shells import calls
from trilogue import App, Context, read_only
from trilogue.actors.protocol.limits import tuned

COMMIT_BYTES = 16_384
app = App("g")


@app.actor
@dataclass
class Mirror:
    calls: int = 0

    def reverse(self, text: str) -> tuple[int, str]:
        self.calls += 1
        return self.calls, text[::-1]


@app.actor
@dataclass
class Tally:
    tags: list[str] = field(default_factory=list)

    async def add(self, ctx: Context, tag: str) -> int:
        if tag.endswith("7"):
            raise ValueError(tag)
        text = tag * (COMMIT_BYTES // len(tag) + 10 * int(tag[-1]) - 30)  # Some would fit into an empty commit.
        count, mirrored = await ctx.actor(Mirror, ctx.id).reverse.options(timeout_s=None)(text)
        self.tags.append(tag if mirrored == text[::-1] else "damaged")
        return count

    @read_only
    def read(self) -> list[str]:
        return self.tags


class LargeValuesSystem(calls.CallsSystem):
    """A value has several pieces, and a worker reads one value at a time."""

    APP = app
    TALLY = Tally
    LIMITS = tuned(
        calls.CallsSystem.LIMITS,
        commit_bytes_max=COMMIT_BYTES,
        value_piece_bytes_max=COMMIT_BYTES // 3,
        transfers_bytes_max=COMMIT_BYTES,
        unqueued_bytes_max=0,
    )


class LargeValuesRun(calls.CallsSystemRun):
    """The checks of ``calls`` find a damaged value, and a call to the second actor that is lost or repeated."""

    SYSTEM = LargeValuesSystem
