"""The actors that golden files have from 0.6.0 on. As in `golden_actors.py`, never rename or change one."""

from dataclasses import dataclass, field
from datetime import UTC, datetime
from decimal import Decimal
from typing import Any

import pandas as pd
import polars as pl
import pyarrow as pa

from golden_actors import AUTHOR
from golden_travels import suspended
from trilogue.cluster import App, Context

MIB = 1 << 20

app = App("reports")


def large(text, mib=3):
    """Return a value that fits no message, and that an archive compresses well."""
    return text.encode().ljust(16, b".") * (mib * MIB // 16)


def tables(author):
    """Return one value of each tabular kind."""
    days = pd.date_range("2026-01-01", periods=2, tz="Europe/Berlin", name="day")
    frame = pd.DataFrame(
        {"by": pd.Categorical([author, None]), "count": pd.array([1, None], "Int64"), "extra": [Decimal("1.50"), (1, "a")]},
        days,
    )
    frame.attrs["unit"] = "EUR"
    columns = {"by": [author, None], "at": [datetime(2026, 1, 1, tzinfo=UTC), None]}
    return {
        "pandas frame": frame,
        "pandas series": frame["count"],
        "polars frame": pl.DataFrame(columns),
        "polars series": pl.Series("by", columns["by"]),
        "arrow table": pa.table(columns),
        "arrow batch": pa.record_batch(columns),
        "arrow array": pa.array(columns["by"]),
        "arrow chunks": pa.chunked_array([[author], [None]], pa.string()),
    }


@app.actor
@dataclass
class Report:
    documents: list[bytes] = field(default_factory=list)
    latest: bytes = b""
    sheets: dict[str, Any] = field(default_factory=dict)

    def tabulate(self, sheets: dict[str, Any]) -> dict[str, Any]:
        self.sheets = sheets
        return sheets

    def add(self, document: bytes) -> bytes:
        self.documents.append(document)
        self.latest = document
        return document

    async def review(self, ctx: Context, document: bytes) -> dict[str, Any]:
        """Its journal has tables, a large result of a step, and the large outcome of a call with large arguments."""
        sheets = await ctx.once("tabulate", lambda: tables(AUTHOR))
        rendered = await ctx.once("render", lambda: large(AUTHOR, 9))
        filed = await ctx.actor(Report, "archive").add(large("filed"))
        await suspended(ctx, ctx.receive("go"))
        return {"document": document, "sheets": sheets, "rendered": rendered, "filed": filed}
