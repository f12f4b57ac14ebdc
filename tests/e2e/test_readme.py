"""Run the manual verbatim: the quick start in a shell, and each complete program unchanged."""

import os
import re
import subprocess
import sys
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

import pytest

from local_system.ports import unused_port
from manual import block_with
from ray_home import quiet_home

pytestmark = [pytest.mark.part("gate"), pytest.mark.environments("lowest", "lowest-extras", "newest"), pytest.mark.starts_first]

ROOT = Path(__file__).parents[2]
DEADLINE_S = 900.0
BLOCKS = re.findall(r"^```(\w+)[^\n]*\n(.*?)^```", (ROOT / "README.md").read_text(), re.MULTILINE | re.DOTALL)


def in_readme(text: str) -> str:
    [block] = [block for _, block in BLOCKS if text in block]
    return block


BANK, ON_RAY, DOWN = in_readme('App("bank")'), in_readme("$ trilogue up"), in_readme("trilogue down").splitlines()[-1]
OUTPUT_WHILE_UP = {
    "counters": "ann {'count': 1}\nbob {'count': 1}\nann {'count': 2}\n",
    "agent": "Yes: rain in Oslo.\n",
}
"""The output of the programs that use the system of `trilogue up`, by the name of their app."""
EXPECTED_OUTPUT = {
    "chat-data": ["1. alice: is anybody here?", "2. bob: I am!"],
    "serve-data": ["a 200 {'left': 1}", "b 200 {'left': 0}", "c 429 {'error': 'the quota is used up'}"],
    "write-data": ["['refused', 'stored']\n"],
    "batch-data": ["3 of 5 could take 30\n[100, -30, -1, -30, -1, -30, -1]\n"],
    "news-data": ["the first available article is 4\n4 article 4\n5 article 5\n"],
    "tickets-data": ["ticket 1\n"],
    "words-data": ["9 words\n"],
    "diary-data": ["stored as number 1, copies: "],
    "agent-data": ["I remember 0 messages\nI remember 2 messages\n"],
}
"""Parts of the output of the programs that launch their own system, by the name of their data directory."""
USE_RAY = ("serve-data", "agent-data", "words-data")
WITHOUT_LAUNCH = "import contextlib, trilogue.cluster; trilogue.cluster.launch = lambda **_: contextlib.nullcontext()\n"
"""Makes a program that would launch its own system use the one of `trilogue up`."""


def launching(directory: str) -> str:
    return block_with("launch(", f'"./{directory}"')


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


def new_user(tmp_path_factory: pytest.TempPathFactory) -> Newcomer:
    base = tmp_path_factory.mktemp("newcomer")
    kept = {key: value for key, value in os.environ.items() if not key.startswith(("RAY_", "TRILOGUE_", "XDG_"))}
    kept["RAY_ENABLE_WINDOWS_OR_OSX_CLUSTER"] = "0"  # A Ray that a program starts itself then stays on loopback.
    path = f"{Path(sys.executable).parent}{os.pathsep}{kept.get('PATH', '')}"
    return Newcomer(
        base,
        {**kept, "HOME": quiet_home(base), "RAY_USAGE_STATS_ENABLED": "0", "XDG_STATE_HOME": str(base / "state"), "PATH": path},
    )


@pytest.fixture
def newcomer(tmp_path_factory: pytest.TempPathFactory) -> Newcomer:
    return new_user(tmp_path_factory)


@pytest.fixture(scope="class")
def user(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Newcomer]:
    """A newcomer who has followed the README in its order: the bank has been killed twice, and then runs on Ray."""
    user = new_user(tmp_path_factory)
    (user.folder / "bank.py").write_text(BANK)
    try:
        for command, shown in re.findall(r"^\$ (.*)\n((?:[^$].*\n)*)", in_readme("$ python bank.py") + ON_RAY, re.MULTILINE):
            output = user.run("sh", "-c", f"{command} || (test $? = 137 && echo Killed)")
            assert shown in ("…\n", output)
        yield user
    finally:
        user.run("sh", "-c", DOWN)


class TestWhileTheSystemIsUp:
    def test_the_quick_start_gives_the_documented_output(self, user: Newcomer) -> None:
        output = user.run(sys.executable, "-c", in_readme('outbox="bob.db"'))
        assert output == "stored as number 2, in 3 copies\n1 alice who wants tea?\n2 bob me, please\n"

    @pytest.mark.parametrize("name", sorted(OUTPUT_WHILE_UP))
    def test_each_example_runs_unchanged(self, user: Newcomer, name: str) -> None:
        # Older versions of Ray print a warning about the number of their processes to the program's output.
        lines = user.run(sys.executable, "-c", block_with(f'App("{name}")')).splitlines(keepends=True)
        assert "".join(line for line in lines if "PYTHON worker processes have been" not in line) == OUTPUT_WHILE_UP[name]

    @pytest.mark.parametrize("name", [name for name in EXPECTED_OUTPUT if name not in USE_RAY])
    def test_programs_that_do_not_import_ray_also_work_on_a_system_started_by_up(self, user: Newcomer, name: str) -> None:
        output = user.run(sys.executable, "-c", WITHOUT_LAUNCH + launching(name))
        assert [line for line in EXPECTED_OUTPUT[name] if line not in output] == []


@pytest.mark.fixed
@pytest.mark.long
def test_the_http_example_stores_a_message_and_follows_it(newcomer: Newcomer) -> None:
    block = next(text for language, text in BLOCKS if language == "sh" and "--http 4437" in text)
    *lines, follow, down = block.replace("4437", str(unused_port())).splitlines()
    # A user would press Ctrl-C once the message arrives. The test closes the stream instead.
    url = re.search(r"http://\S+/garden", lines[-1])[0]
    close = f"curl -X POST {url} --oauth2-bearer $TOKEN -H 'stream-closed: true'"
    try:
        output = newcomer.run("sh", "-ec", "\n".join([*lines, close, follow]))
    finally:
        newcomer.run("sh", "-c", down)
    assert '{"text":"the roses are out"}' in output


@pytest.mark.parametrize(
    "name", [pytest.param(name, marks=[pytest.mark.long] * (name != "chat-data")) for name in EXPECTED_OUTPUT]
)
def test_each_documented_program_runs_unchanged(newcomer: Newcomer, name: str) -> None:
    if "import serve" in (program := launching(name)):
        pytest.importorskip("ray.serve", exc_type=ImportError)
    output = newcomer.run(sys.executable, "-c", program.replace("8000", str(unused_port())))
    for line in EXPECTED_OUTPUT[name]:
        assert line in output
