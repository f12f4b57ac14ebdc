"""Small runs of the scripts that verify large values. Each has its own process, which joins Ray or is measured."""

import json
import subprocess
import sys
from pathlib import Path

SUPPORT = Path(__file__).parents[1] / "support"


def output_of(*arguments: str) -> str:
    done = subprocess.run([sys.executable, *arguments], cwd=SUPPORT, capture_output=True, text=True)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


def test_a_parameter_server_keeps_its_weights_through_kills_and_a_restore() -> None:
    output_of("parameter_server.py", "--weights", "1000000", "--updates", "8", "--kills", "3")


def test_large_values_arrive_on_every_route_within_their_memory_budget() -> None:
    """Processor time and failovers depend on the machine's load, so only the full run checks them."""
    output = output_of("-c", "import json, large_value_costs; print(json.dumps(large_value_costs.measure(34, 2)))")
    routes = json.loads(output.splitlines()[-1])["routes"]
    assert {route: large for route, (_, large) in routes.items() if max(large["memory"].values()) > 6} == {}
