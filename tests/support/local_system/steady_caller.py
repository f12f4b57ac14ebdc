"""Call several durable actors continuously, and run their worker. On the command "check", compare all results and states.

Run it as ``python -m local_system.steady_caller DATA``. It has the commands of ``steady_sender``, and also runs on released
code (see ``releases.PROGRAMS``).
"""

import asyncio
import os
import sys
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from local_system.steady_sender import SESSIONS, Steady, serve
from trilogue.cluster import App, Context
from trilogue.cluster.files import find_run_file

app = App("steady")


@app.actor
@dataclass
class Counter:
    count: int = 0
    total: int = 0

    def add(self, ctx: Context, number: int) -> tuple[int, int]:
        """A call that is lost, repeated or out of order changes this result, or a later one."""
        ctx.actor(Counter, "all").note.send(number)
        self.note(number)
        return self.count, self.total

    def note(self, number: int) -> None:
        self.count += 1
        self.total += number


class SteadyCalls(Steady):
    """Calls each actor once in each round."""

    name = "steady-caller"
    fast_pause_s = 0.2

    def start(self, session: str, number: int) -> asyncio.Future[Any]:
        return asyncio.ensure_future(self.client.actor(Counter, session).add.options(timeout_s=None)(number))

    async def check(self) -> dict[str, object]:
        wrong: list[str] = []
        expected = [(number + 1, number * (number + 1) // 2) for number in range(len(self.rounds))]
        for k, session in enumerate(SESSIONS):
            results = [await one[k] for one in self.rounds]
            if results != expected:
                wrong.append(f"{session}: {[pair for pair in zip(results, expected, strict=True) if pair[0] != pair[1]][:3]}")
        calls, total = (len(SESSIONS) * number for number in expected[-1])
        if (found := await app.state(self.client, "Counter/all", after=calls, timeout_s=600)) != Counter(calls, total):
            wrong.append(f"{calls} one-way calls with the total {total} resulted in {found}")
        return {"calls": calls, "total": total, "wrong": wrong}


if __name__ == "__main__":
    run = find_run_file(data := Path(sys.argv[1]))
    assert run is not None
    os.environ.update(TRILOGUE_ADDRESS=",".join(run.addresses), TRILOGUE_TOKEN_FILE=str(data / "token"))
    with app.start():
        serve(data, SteadyCalls)
