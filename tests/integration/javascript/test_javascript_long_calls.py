"""The JavaScript client's handles with a real worker, through a gateway with a key."""

from contextlib import closing
from pathlib import Path

import pytest

from local_system.bare import serving
from local_system.gateway import SECRET, LocalGateway, token_of
from local_system.scripts import DEADLINE_S, Scripts
from local_system.waiting import eventually
from node_tests import run_node_tests

pytestmark = pytest.mark.part("web")

APP = """
import asyncio
from dataclasses import dataclass
from pathlib import Path
from trilogue import App, Context, RetryPolicy, caller_may_signal, exposed, read_only, retried, signal_queue

app = App("agents")
answers = ["wrong", "right\\n"]

@app.actor
@dataclass
class Agent:
    @caller_may_signal("tool/*")
    @retried(RetryPolicy(attempts=2, first_delay_s=0.01))
    @exposed
    async def run(self, ctx: Context) -> bool | None:
        async def model() -> None:
            ctx.emit(answers.pop(0))
            if answers:
                while not Path(__file__).with_name("seen").exists():
                    await asyncio.sleep(0.02)
                raise ConnectionError("the model has gone away")

        ctx.emit("> ")
        await ctx.once("model", model)
        is_approved = await ctx.receive("approval", bool)
        ctx.emit("😀")
        return is_approved

    @caller_may_signal("tool/*")
    @signal_queue("tool/*")
    @exposed
    async def echo(self, ctx: Context) -> None:
        try:
            while True:
                ctx.emit(await ctx.receive("tool/1", int))
        except asyncio.CancelledError:
            ctx.emit("stopped")
            raise

    @read_only
    @exposed
    def peek(self) -> int:
        return 1
"""


def test_handles_follow_stop_and_signal_calls(tmp_path: Path) -> None:
    (tmp_path / "long_app.py").write_text(APP)
    with (
        serving(tmp_path, stores=1) as system,
        LocalGateway(system, has_key=True) as gateway,
        closing(Scripts(tmp_path)) as scripts,
    ):
        token_file = str(system.root / "token")
        scripts.environment |= {"TRILOGUE_ADDRESS": ",".join(system.addresses), "TRILOGUE_TOKEN_FILE": token_file}
        worker = scripts.command("handlers", "run", "long_app:app")
        with gateway.http(token_of("ann")) as http:
            eventually(lambda: "Agent" in http.get("openapi.json").text, DEADLINE_S, lambda: worker.output)
        run_node_tests(
            Path(__file__).with_name("long_calls.test.mjs"),
            GATEWAY_URL=gateway.url,
            SECRET=SECRET,
            SEEN_FILE=str(tmp_path / "seen"),
        )
