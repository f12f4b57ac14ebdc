"""Run the manual verbatim: the quick start in a shell, and each example program unchanged."""

from __future__ import annotations

import os
import re
import socket
import subprocess
import sys
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest

ROOT = Path(__file__).parents[2]
DEADLINE_S = 900.0
PAGES = ("README.md", "docs/examples.md", "docs/guide.md", "docs/handlers.md")
TEXT = "".join((ROOT / name).read_text() for name in PAGES)
BLOCKS = re.findall(r"^```(sh|python)\n(.*?)^```", TEXT, re.MULTILINE | re.DOTALL)
PROGRAMS = [text for language, text in BLOCKS if language == "python"]
WHILE_UP, EMBEDDED = PROGRAMS[0], PROGRAMS[1:]
EXPECTED_OUTPUT = {
    "chat-data": ["1. alice: is anybody here?", "2. bob: I am!"],
    "order-data": ["order-7: please pay\nOrder(receipt='paid as billing/order-7/2')\n"],
    "counter-data": ["ann {'count': 1}\nbob {'count': 1}\nann {'count': 2}\n"],
    "tools-data": ["Yes: rain in Oslo.\n"],
    "write-data": ["3 of 5 could take 30\n['refused', 'stored']\n"],
    "news-data": ["the first available article is 4\n4 article 4\n5 article 5\n"],
    "table-data": ["ann said 2", "bob said 2", "3 pairs, such as", "'reply': 'no, thanks'", "me, please\\nwith milk?"],
    "agent-data": ["I remember 0 messages\nI remember 2 messages\n"],
}


@dataclass
class Newcomer:
    """A user with an empty home, working in an empty directory on a real disk."""

    folder: Path
    environment: dict[str, str]

    def run(self, *command: str) -> str:
        done = subprocess.run(
            command, cwd=self.folder, env=self.environment, capture_output=True, text=True,
            timeout=DEADLINE_S, stdin=subprocess.DEVNULL,
        )  # fmt: skip
        assert done.returncode == 0, (command, done.stdout, done.stderr)
        assert "Traceback" not in done.stderr, done.stderr
        return done.stdout


@pytest.fixture
def newcomer(tmp_path_factory: pytest.TempPathFactory) -> Newcomer:
    base = tmp_path_factory.mktemp("newcomer")
    kept = {key: value for key, value in os.environ.items() if not key.startswith(("RAY_", "TRILOGUE_", "XDG_"))}
    path = f"{Path(sys.executable).parent}{os.pathsep}{kept.get('PATH', '')}"
    return Newcomer(base, {**kept, "HOME": str(base), "XDG_STATE_HOME": str(base / "state"), "PATH": path})


def test_the_quick_start_gives_the_documented_output(newcomer: Newcomer) -> None:
    block = next(text for language, text in BLOCKS if language == "sh" and "trilogue up" in text)
    lines = [line for line in block.splitlines() if line.startswith("trilogue ")]
    assert lines[0].startswith("trilogue up")
    assert lines[-1].startswith("trilogue down")
    try:
        output = {line.split()[1]: newcomer.run("sh", "-c", line) for line in lines[:-1]}
        program = newcomer.run(sys.executable, "-c", WHILE_UP)
    finally:
        newcomer.run("sh", "-c", lines[-1])
    assert "alice  who wants tea?" in output["tail"]
    assert "bob  me, please" in output["tail"]
    assert "stored as number 3, on 3 disks" in program
    assert "1 alice who wants tea?" in program


@pytest.mark.long
def test_the_http_example_stores_a_message_and_follows_it(newcomer: Newcomer) -> None:
    block = next(text for language, text in BLOCKS if language == "sh" and "--http 4437" in text)
    with socket.create_server(("127.0.0.1", 0)) as probe:
        port = probe.getsockname()[1]
    *lines, follow, down = block.replace("4437", str(port)).splitlines()
    # A user would press Ctrl-C once the message arrives. The test closes the stream instead.
    close = "curl -X POST $S -H 'stream-closed: true'"
    try:
        output = newcomer.run("sh", "-ec", "\n".join([*lines, close, follow]))
    finally:
        newcomer.run("sh", "-c", down)
    assert '{"text":"the roses are out"}' in output


def _named(program: str) -> Any:
    """Name the test case after the program's data directory. The Ray Data program takes half a minute, so it is `long`."""
    name = re.search(r"[a-z]+-data", program)
    assert name is not None
    return pytest.param(program, id=name[0], marks=[pytest.mark.long] * (name[0] == "table-data"))


@pytest.mark.parametrize("program", [_named(program) for program in EMBEDDED])
def test_each_documented_program_runs_unchanged(newcomer: Newcomer, program: str) -> None:
    output = newcomer.run(sys.executable, "-c", program)
    name = re.search(r"[a-z]+-data", program)
    assert name is not None
    for line in EXPECTED_OUTPUT[name[0]]:
        assert line in output
