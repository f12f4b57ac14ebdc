"""The actors that golden files have from 0.8.0 on. As in `golden_actors.py`, never rename or change one."""

from dataclasses import dataclass

from golden_actors import fails_at_once
from golden_travels import signed, suspended
from trilogue.cluster import App, Context

bugs: set[str] = set()
"""The sales whose next attempt fails after its charge."""
charges: dict[str, list[str]] = {}
"""The keys under which this process has charged for each sale."""

app = App("sales")


def charge(id, key):
    charges.setdefault(id, []).append(key)
    return signed(key)


@app.actor
@dataclass
class Sale:
    visits: int = 0

    def visit(self) -> int:
        self.visits += 1
        return self.visits

    @fails_at_once
    async def place(self, ctx: Context, refunds: bool = False, waits: bool = True) -> list[str]:
        """Return the key under which it has charged, who has done that, and its present key."""
        charged = await ctx.once("charge", charge, ctx.id, ctx.key)
        try:
            if ctx.id in bugs:
                bugs.remove(ctx.id)
                raise KeyError("street")
        except KeyError:
            if refunds:
                await ctx.once("refund", signed, ctx.key)
            raise
        if waits:
            await suspended(ctx, ctx.receive("go"))
        return [*charged, ctx.key]
