"""The screen of `trilogue top`: the system's problems, rates and latencies, refreshed every second."""

import asyncio
import math
from collections import defaultdict, deque
from collections.abc import Iterator, Sequence
from typing import Final

from rich import box
from rich.console import Console, ConsoleOptions, RenderResult
from rich.live import Live
from rich.table import Table
from rich.text import Text

from trilogue.actors.protocol.errors import Unavailable, counted
from trilogue.actors.protocol.limits import DEFAULT_LIMITS
from trilogue.cli.console import OutputConsole, plain
from trilogue.cli.operations.nodes import machines_of
from trilogue.cluster.health.doctor import Look, Watch
from trilogue.cluster.health.problems import ALL_SERVED, is_all_served
from trilogue.cluster.metrics.activity import ActorActivity, activity_between
from trilogue.cluster.running.locate import LocatedSystem
from trilogue.cluster.running.status import writer_of
from trilogue.cluster.status_types import SystemStatus
from trilogue.cluster.terminal import size

BARS: Final = "▁▂▃▄▅▆▇█"
POLLS_KEPT_MAX: Final = 60
WIDTH_WITHOUT_GRAPHS: Final = 68
GROUPS_EVERY_S: Final = 10.0


class Top:
    """The screen of `top`, as a Rich renderable. Pass each new look to `update`."""

    def __init__(self, name: str, look: Look, now_s: float) -> None:
        self.error = ""  # the error from the last poll, if it failed
        self._name = name
        self._status = look.status
        self._problems = look.problems
        self._at_s = now_s
        # Keyed by partition number or store name.
        self._history = defaultdict[object, deque[ActorActivity]](lambda: deque([ActorActivity()], POLLS_KEPT_MAX))

    def update(self, look: Look, now_s: float) -> None:
        status = look.status
        before, now = self._status["actors"], status["actors"]
        actors: dict[int | str, str] = {one["partition"]: one["actor"] or "" for one in status["partitions"]}
        actors.update({name: name for name in _stores(status)})
        for row, name in actors.items():
            self._history[row].append(activity_between(before.get(name), now.get(name), now_s - self._at_s))
        self._status = status
        self._problems = look.problems
        self._at_s = now_s
        self.error = ""

    def __rich_console__(self, console: Console, options: ConsoleOptions) -> RenderResult:
        status = self._status
        newest = [self._history[one["partition"]][-1] for one in status["partitions"]]
        stored, delivered = f"{sum(one.in_per_s for one in newest):,.0f}", f"{sum(one.out_per_s for one in newest):,.0f}"
        yield Text.assemble(
            (f" trilogue {self._name} ", "bold reverse"),
            "  ",
            (stored, "bold cyan"),
            " stored/s   ",
            (delivered, "bold cyan"),
            " delivered/s   ",
            counted(status["failovers"] or 0, "failover"),
            "\n",
        )
        problems = [self.error] if self.error else [one.text for one in self._problems]
        yield from (plain(f" ▲ {text}", "bold yellow") for text in problems)
        if not self.error and is_all_served(self._problems):
            yield Text(f" ● {ALL_SERVED}", "green")
        width = max(1, min(POLLS_KEPT_MAX, (options.max_width - WIDTH_WITHOUT_GRAPHS - 4) // 2))
        for table in (self._partitions(width), self._stores(width), self._machines()):
            yield from ("", table)

    def _partitions(self, width: int) -> Table:
        table = _table(
            {"partition": 11, "stores": 9, ">stored/s": 9, "": width, ">ack p50": 9, ">p99": 7, " ": width, ">lag": 9}
        )
        for one in self._status["partitions"]:
            history, writer = self._history[one["partition"]], writer_of(one, self._status["actors"])
            lag = writer.get("readers_lag", 0) if writer else 0
            table.add_row(
                Text.assemble(f"{one['partition']} ", plain(one["actor"] or "none", "dim")),
                " ".join(name.removeprefix("store-") for name in one["stores"]),
                f"{history[-1].in_per_s:,.0f}",
                *_graphs(history, width),
                f"{lag:,}",
                style=None if one["state"] == "open" else "yellow",
            )
        return table

    def _stores(self, width: int) -> Table:
        table = _table({"store": 11, "on disk": 9, ">in/s": 9, "": width, ">fsync p50": 9, ">p99": 7, " ": width, ">free": 9})
        by_name = {one["name"]: one for one in self._status["stores"]}
        for name in _stores(self._status):
            history, one = self._history[name], by_name.get(name)
            table.add_row(
                name,
                size(one["bytes"] if one else None),
                size(round(history[-1].in_per_s)),
                *_graphs(history, width),
                size(one["disk_bytes_free"] if one else None),
                style=None if one and one["state"] == "open" else "yellow",
            )
        return table

    def _machines(self) -> Table:
        table = _table({"machine": 15, "state": 13, ">actors": 6, ">writers": 7, ">copies": 6, ">votes": 5, ">connections": 11})
        for one in machines_of(self._status):
            connections = sum(self._status["actors"][name].get("connections", 0) for name in one["actors"])
            numbers = len(one["actors"]), len(one["partitions"]), one["copies"], one["votes"], connections
            table.add_row(plain(one["machine"]), one["state"], *map(str, numbers), style="yellow" if one["missing"] else None)
        return table


def _stores(status: SystemStatus) -> list[str]:
    names = (name for name in (*status["actors"], *status["missing"]) if name.startswith("store-"))
    return sorted(names, key=lambda name: (len(name), name))


def _table(widths: dict[str, int]) -> Table:
    """Return a table with these headers and widths. A header that starts with ">" is right-aligned."""
    table = Table(box=box.SIMPLE_HEAD, show_edge=False, border_style="dim", padding=(0, 0, 0, 1))
    for head, width in widths.items():
        table.add_column(head.lstrip(">"), justify="right" if head.startswith(">") else "left", min_width=width, no_wrap=True)
    return table


def _graphs(history: Sequence[ActorActivity], width: int) -> Iterator[Text | str]:
    shown = [*history][-width:]
    yield _graph([one.in_per_s for one in shown], width, "cyan")
    yield from (f"{1000 * s:.{1 if s < 0.1 else 0}f} ms" if s else "-" for s in (shown[-1].p50_s, shown[-1].p99_s))
    yield _graph([one.p99_s for one in shown], width, "magenta")


def _graph(values: Sequence[float], width: int, style: str) -> Text:
    highest = max(values)
    # Never use the full-height bar character, so that the graphs of adjacent rows do not touch.
    bars = (BARS[round((len(BARS) - 2) * value / highest)] if value else " " for value in values)
    return Text("".join(bars).rjust(width), style)


async def watch(system: LocatedSystem, seconds: int | None) -> None:
    """Show a live view until Ctrl-C. With `seconds` or without a terminal, poll for a fixed time and print only the result."""
    watched = Watch(system, GROUPS_EVERY_S, set_up_in_s=math.inf)
    console = OutputConsole()
    clock = asyncio.get_running_loop().time
    await watched.look()  # This one waits for the groups, so its counters are too old for a rate.
    look = await watched.look()
    screen = Top(watched.poller.name, look, clock())

    async def poll() -> None:
        await asyncio.sleep(DEFAULT_LIMITS.watch_ms / 1000)
        try:
            screen.update(await watched.look(), clock())
        except Unavailable as error:
            screen.error = str(error)

    if seconds is None and console.is_terminal:
        with Live(screen, console=console, screen=True, auto_refresh=False) as live:
            while True:
                await poll()
                live.refresh()
    for _ in range(seconds or 1):
        await poll()
    if not console.is_terminal:
        console.width = WIDTH_WITHOUT_GRAPHS + 4 + 2 * min(seconds or 1, POLLS_KEPT_MAX)
    console.print(screen)
