"""The simulated actor class. Each call has a unique tag, and each call that succeeds appends one entry, "TAG#ATTEMPT".

The attempt number differs each time a method runs. So a result shows whether it came from the attempt that was committed.
"""

from dataclasses import dataclass, field
from typing import Any, ClassVar

from handled.world import Answer

from trilogue.cluster import App, Context, RetryPolicy, retried

BEATS = 3
app = App("g")


@app.actor(retry=RetryPolicy(2))
@dataclass
class Ledger:
    entries: list[str] = field(default_factory=list)
    run: ClassVar[Any] = None  # The current `CallsRun`.

    def add(self, tag: str) -> str:
        """Return "POSITION ENTRY"."""
        self.entries.append(f"{tag}#{next(self.run.attempts)}")
        return f"{len(self.entries)} {self.entries[-1]}"

    def fail(self, ctx: Context, tag: str) -> str:
        """Change the state, call an actor and set a schedule. None of that may take effect."""
        ctx.actor(Ledger, "a").add.send(f"{tag}!")
        ctx.actor(Ledger, ctx.id).add.schedule(after=1)(f"{tag}!")
        raise ValueError(self.add(tag))

    @retried(RetryPolicy(2, first_delay_s=5))
    def spoil(self, tag: str) -> str:
        """Return normally, but leave a state that cannot be stored."""
        result = self.add(tag)
        self.entries.append(print)
        return result

    @retried(RetryPolicy(3, first_delay_s=1, backoff=10))
    def flaky(self, tag: str) -> str:
        result = self.add(tag)
        if self.run.dice.random() < 0.6:
            raise ValueError(result)
        return result

    async def slow(self, ctx: Context, tag: str) -> str:
        """Commit a step in the middle of the call."""
        await ctx.once("step", _step)
        return self.add(tag)

    async def deadly(self, tag: str) -> str:
        self.run.die()
        return await Answer()

    def ask(self, ctx: Context, tag: str, to: str, method: str) -> str:
        """Call another actor, which reports its result to `replied` or its error to `failed`."""
        getattr(ctx.actor(Ledger, to), method).options(reply_to=self.replied, on_error=self.failed).send(f"{tag}>")
        return self.add(tag)

    def replied(self, tag: str) -> str:
        return self.add(f"replied {tag}")

    def failed(self, tag: str) -> str:
        return self.add(f"failed {tag}")

    def plan(self, ctx: Context, tag: str, after: float) -> str:
        ctx.actor(Ledger, ctx.id).add.schedule(after=after)(f"{tag}@")
        return self.add(tag)

    def beat(self, ctx: Context, tag: str) -> None:
        """Run at an interval, and cancel that schedule at the last beat."""
        self.add(tag)
        if sum(entry.startswith(f"{tag}#") for entry in self.entries) >= BEATS:
            ctx.actor(Ledger, ctx.id).beat.unschedule(tag)


async def _step() -> int:
    return 1
