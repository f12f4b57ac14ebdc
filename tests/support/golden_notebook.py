"""The actor that the golden storages of the JavaScript client call. As in `golden_actors.py`, never rename or change it."""

from dataclasses import dataclass, field

from trilogue import App, Context, read_only

app = App("notebooks")


@app.actor
@dataclass
class Notebook:
    notes: list[str] = field(default_factory=list)

    def add(self, text: str) -> str:
        self.notes.append(text)
        return text

    async def add_later(self, ctx: Context, text: str) -> str:
        await ctx.receive("go")
        return self.add(text)

    @read_only
    def read(self) -> list[str]:
        return self.notes
