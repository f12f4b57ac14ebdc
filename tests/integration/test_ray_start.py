"""The Ray that trilogue starts does not depend on how fast its agents start."""

import os
import subprocess
import sys

import pytest

from local_system.system import COMMAND_TIMEOUT_S

pytestmark = pytest.mark.part("programs")

HELD_AGENTS = """
import os, sys, time
if any(word.endswith(("dashboard/agent.py", "runtime_env/agent/main.py")) for word in sys.orig_argv[:3]):
    open(os.environ["RELEASED"] + ".awaited", "w").close()
    while not os.path.exists(os.environ["RELEASED"]):
        time.sleep(0.1)
"""
PROGRAM = """
import os, sys
from pathlib import Path
from trilogue.cluster.on_ray import head

released = Path(os.environ["RELEASED"])
try:
    run = head.start_head(released.parent, lambda run: None, 600) if sys.argv[1] == "up" else head.start_private()
finally:
    released.touch()
try:
    if sys.argv[1] == "up":
        head.join(run.address, head.head_environment(Path(run.token_file)))
    import ray

    task = ray.remote(runtime_env={"env_vars": {"WORD": "served"}})(lambda: os.environ["WORD"])
    print(ray.get(task.remote(), timeout=600))
    ray.shutdown()
finally:
    head.end_session(run)
    head.keep_logs(run.temp_dir, released.parent)
"""


@pytest.mark.parametrize("caller", ["up", "launch"])
def test_a_node_starts_before_its_agents_and_uses_them_once_they_run(caller, tmp_path):
    (tmp_path / "sitecustomize.py").write_text(HELD_AGENTS)
    environment = {**os.environ, "PYTHONPATH": str(tmp_path), "RELEASED": str(tmp_path / "released")}
    command = [sys.executable, "-c", PROGRAM, caller]
    done = subprocess.run(command, env=environment, capture_output=True, text=True, timeout=2 * COMMAND_TIMEOUT_S)
    assert done.stdout == "served\n", done.stderr
    assert (tmp_path / "released.awaited").exists()
