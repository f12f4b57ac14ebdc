"""Two actor classes with the same methods: one has durable collections beside a large plain list, and one only plain fields."""

import asyncio
from contextvars import ContextVar
from dataclasses import dataclass, field
from typing import Any

from growing.checker import Edit, apply, first_notes, glance
from trilogue.client import DurableDict, DurableList
from trilogue.cluster import App, Context, TerminalError, read_only

app = App("growing")
worker_name: ContextVar[str] = ContextVar("worker_name", default="")


@app.actor
@dataclass
class Diary:
    notes: list[str] = field(default_factory=first_notes)
    journal: list[str] = field(default_factory=list)
    turns: list[list[str]] = field(default_factory=list)
    members: dict[str, list[str]] = field(default_factory=dict)

    def change(self, ctx: Context, edit: Edit) -> tuple[list[Any], str]:
        """Return a glance, and the worker's name. A failing call has made all its changes, which must be undone."""
        apply(edit, self)
        if edit.reminds_after_s is not None:
            ctx.actor(self).change.schedule(after=edit.reminds_after_s)(edit.reminder())
        if edit.fails:
            raise TerminalError(edit.id)
        return glance(self, edit.at), worker_name.get()

    async def change_slowly(self, ctx: Context, edit: Edit) -> tuple[list[Any], str]:
        """Like `change`, but read-only calls can run while its changes are not committed."""
        try:
            return self.change(ctx, edit)
        finally:
            await asyncio.sleep(0.02)

    @read_only
    def read(self, at: int) -> list[Any]:
        return glance(self, at)


@app.actor
@dataclass
class Chat(Diary):
    journal: DurableList[str] = field(default_factory=DurableList)
    turns: DurableList[list[str]] = field(default_factory=DurableList)
    members: DurableDict[str, list[str]] = field(default_factory=DurableDict)
