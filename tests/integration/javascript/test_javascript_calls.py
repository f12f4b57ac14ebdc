"""The JavaScript client with a real worker, through a gateway without a key file."""

from contextlib import closing
from pathlib import Path

import pytest

from local_system.bare import serving
from local_system.gateway import LocalGateway
from local_system.scripts import DEADLINE_S, Scripts
from local_system.waiting import eventually
from node_tests import run_node_tests

pytestmark = pytest.mark.part("web")

APP = """
import asyncio
from dataclasses import dataclass
from trilogue import App, Context, TerminalError

app = App("counting")

@app.actor
@dataclass
class Counter:
    count: int = 0

    async def add(self, ctx: Context, seconds: int) -> int:
        if seconds < 0:
            raise TerminalError(ctx.sender)
        await asyncio.sleep(seconds)
        self.count += 1
        return self.count
"""


def test_the_client_calls_actors_and_runs_the_manual_s_example(tmp_path: Path) -> None:
    (tmp_path / "counting.py").write_text(APP)
    with serving(tmp_path, stores=1) as system, LocalGateway(system) as gateway, closing(Scripts(tmp_path)) as scripts:
        token_file = str(system.root / "token")
        scripts.environment |= {"TRILOGUE_ADDRESS": ",".join(system.addresses), "TRILOGUE_TOKEN_FILE": token_file}
        worker = scripts.command("handlers", "run", "counting:app")
        with gateway.http() as http:
            eventually(lambda: "Counter" in http.get("openapi.json").text, DEADLINE_S, lambda: worker.output)
        tokens = {"ANNS_TOKEN": gateway.token("ann"), "ZOES_TOKEN": gateway.token("Zoë")}
        run_node_tests(Path(__file__).with_name("calls.test.mjs"), GATEWAY_URL=gateway.url, **tokens)
