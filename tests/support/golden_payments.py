"""The actors that golden files have from 0.5.0 on. As in `golden_actors.py`, never rename or change one."""

from dataclasses import dataclass, field
from typing import Any

import httpx
from pydantic import Field

from golden_actors import AUTHOR
from golden_travels import suspended
from trilogue.cluster import App, Context

app = App("payments")


async def charge():
    request = httpx.Request("POST", "https://bank.example/charges")
    httpx.Response(429, headers={"Retry-After": "7"}, text=AUTHOR, request=request).raise_for_status()


@app.actor
@dataclass
class Payment:
    opened_by: str = field(default_factory=lambda: AUTHOR)

    async def settle(self, ctx: Context, asked_by: str = Field(default_factory=lambda: AUTHOR)) -> list[Any]:
        """Its journal has the first state, a drawn argument and an HTTP error."""
        try:
            await ctx.once("charge", charge)
        except httpx.HTTPStatusError as error:
            refusal = error.response
        await suspended(ctx, ctx.receive("go"))
        return [self.opened_by, asked_by, refusal.status_code, refusal.headers["retry-after"], refusal.text]
