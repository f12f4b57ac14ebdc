"""Run the manual verbatim: the quick start in a shell, and each example program unchanged."""

from __future__ import annotations

import os
import re
import signal
import socket
import subprocess
import sys
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest

from local_system.ports import unused_port
from local_system.waiting import eventually
from ray_home import quiet_home
from redis_server import missing
from trilogue.bench.harness.redis_process import find_server

ROOT = Path(__file__).parents[2]
DEADLINE_S = 900.0
PAGES = (
    "README.md",
    "docs/learn/examples.md",
    "docs/guides/messages/client.md",
    "docs/guides/messages/retention.md",
    "docs/guides/actors/handlers.md",
    "docs/guides/messages/batches.md",
)
TEXT = "".join((ROOT / name).read_text() for name in PAGES)
BLOCKS = re.findall(r"^```(sh|python)\n(.*?)^```", TEXT, re.MULTILINE | re.DOTALL)
[BANK_TEST] = [text for _, text in BLOCKS if "from bank import" in text]
PROGRAMS = [text for language, text in BLOCKS if language == "python" and text != BANK_TEST]
EMBEDDED = {re.search(r"[a-z]+-data", text)[0]: text for text in PROGRAMS if "launch(" in text}
"""The programs that launch their own system, by the name of their data directory."""
WHILE_UP = {re.search(r'(?:App\(|sender=)"(\w+)"', text)[1]: text for text in PROGRAMS if "launch(" not in text}
"""The programs that use the system of `trilogue up`, by the name of their app or sender."""
QUICK_START = [line for line in BLOCKS[0][1].splitlines() if line.startswith("trilogue ")]
OUTPUT_WHILE_UP = {
    "shop": "please pay 25 EUR\nnot paid (TerminalError: the card has expired)\nreceived 25 EUR from visa\n25 EUR, paid\n"
    "refused: the order is paid\n",
    "counters": "ann {'count': 1}\nbob {'count': 1}\nann {'count': 2}\n",
    "agent": "Yes: rain in Oslo.\n",
}
EXPECTED_OUTPUT = {
    "chat-data": ["1. alice: is anybody here?", "2. bob: I am!"],
    "serve-data": ["a 200 {'left': 1}", "b 200 {'left': 0}", "c 429 {'error': 'the quota is used up'}"],
    "write-data": ["['refused', 'stored']\n"],
    "batch-data": ["3 of 5 could take 30\n[100, -30, -1, -30, -1, -30, -1]\n"],
    "news-data": ["the first available article is 4\n4 article 4\n5 article 5\n"],
    "diary-data": ["stored as number 1, copies: "],
    "agent-data": ["I remember 0 messages\nI remember 2 messages\n"],
}
WITHOUT_LAUNCH = "import contextlib, trilogue.cluster; trilogue.cluster.launch = lambda **_: contextlib.nullcontext()\n"
"""Makes a program that would launch its own system use the one of `trilogue up`."""
GATED_WORDS = """
import os

async def words(text):
    for word in text.split():
        while os.path.exists(os.path.join(GATES, word)):
            await asyncio.sleep(0.01)
        yield f"{word}~{os.getpid()} "

"""
"""Replaces the pace of the agent example's model. A word waits while it has a file, and includes the worker's pid."""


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
    """A newcomer who has run the quick start's first command, `up`. Its last command, `down`, runs at teardown."""
    up, *_, down = QUICK_START
    assert (up.split()[1], down.split()[1]) == ("up", "down")
    user = new_user(tmp_path_factory)
    try:
        user.run("sh", "-c", up)
        yield user
    finally:
        user.run("sh", "-c", down)


def is_listening(port: int) -> bool:
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", port)) == 0


@pytest.fixture
def agent_url(user: Newcomer, tmp_path: Path) -> Iterator[str]:
    """Run the agent example with `GATED_WORDS`, which looks for files in `tmp_path`. Stop it with Ctrl-C."""
    pytest.importorskip("playwright")  # `make versions` installs no development tools.
    port, words = unused_port(), GATED_WORDS.replace("GATES", repr(str(tmp_path)))
    program = WHILE_UP["assistant"].replace("8000", str(port)).replace("if __name__ ==", f"{words}if __name__ ==")
    with subprocess.Popen([sys.executable, "-c", program], cwd=user.folder, env=user.environment) as process:
        try:
            eventually(lambda: process.poll() is not None or is_listening(port), DEADLINE_S, "the example listens")
            yield f"http://127.0.0.1:{port}"
        finally:
            process.send_signal(signal.SIGINT)
    assert process.returncode == 0


@pytest.fixture
def agent_page(agent_url: str) -> Iterator[Any]:
    from playwright.sync_api import expect, sync_playwright

    if not (path := find_server("chromium")):
        missing("chromium")
    expect.set_options(timeout=180_000)
    options = {"executable_path": path, "args": ["--no-proxy-server", "--disable-gpu"]}
    with sync_playwright() as playwright, playwright.chromium.launch(**options) as browser:
        page = browser.new_page()
        page.set_default_timeout(180_000)
        page.goto(agent_url)
        yield page


class TestWhileTheSystemIsUp:
    def test_the_quick_start_gives_the_documented_output(self, user: Newcomer) -> None:
        output = {line.split()[1]: user.run("sh", "-c", line) for line in QUICK_START[1:-1]}
        assert "alice  who wants tea?" in output["tail"]
        assert "bob  me, please" in output["tail"]
        program = user.run(sys.executable, "-c", WHILE_UP["alice"])
        assert "stored as number 3, on 3 disks" in program
        assert "1 alice who wants tea?" in program

    def test_the_bank_keeps_its_balances_between_runs(self, user: Newcomer) -> None:
        for balance in (10, 17):
            assert user.run(sys.executable, "-c", WHILE_UP["bank"]) == f"{balance}\nrefused: not enough money\n"

    @pytest.mark.parametrize("name", sorted(WHILE_UP.keys() - {"alice", "bank", "assistant"}))
    def test_each_example_runs_unchanged(self, user: Newcomer, name: str) -> None:
        # Older versions of Ray print a warning about the number of their processes to the program's output.
        lines = user.run(sys.executable, "-c", WHILE_UP[name]).splitlines(keepends=True)
        assert "".join(line for line in lines if "PYTHON worker processes have been" not in line) == OUTPUT_WHILE_UP[name]

    @pytest.mark.parametrize("name", [name for name, text in EMBEDDED.items() if "import ray" not in text])
    def test_programs_that_do_not_import_ray_also_work_on_a_system_started_by_up(self, user: Newcomer, name: str) -> None:
        output = user.run(sys.executable, "-c", WITHOUT_LAUNCH + EMBEDDED[name])
        assert [line for line in EXPECTED_OUTPUT[name] if line not in output] == []

    @pytest.mark.long
    def test_the_agent_streams_asks_for_approval_and_stops_in_a_browser(self, agent_page: Any, tmp_path: Path) -> None:
        from playwright.sync_api import expect

        page = agent_page
        answer, outcome, approval = map(page.locator, ("#answer", "#outcome", "#approval"))
        found = "Let me look that up. The kettle cost 30 EUR. The kettle was lost."

        def ask() -> None:
            page.fill("#say", "Where is my kettle?")
            page.press("#say", "Enter")

        def shows(text: str, worker: str = r"\d+") -> None:
            expect(answer).to_have_text(
                re.compile("^" + " ".join(f"{re.escape(one)}~{worker}" for one in text.split()) + " ?$")
            )

        (first_gate := tmp_path / "me").touch()
        (second_gate := tmp_path / "that").touch()
        ask()
        shows("Let")
        worker = answer.inner_text().partition("~")[2].strip()
        page.reload()
        first_gate.unlink()
        shows("Let me look", worker)
        os.kill(int(worker), signal.SIGKILL)
        shows("Let me look", rf"(?!{worker}\b)\d+")
        second_gate.unlink()
        expect(approval).to_contain_text("Refund 30 EUR?")
        shows(found)
        before = answer.inner_text()
        page.reload()
        page.click("#yes")
        expect(outcome).to_have_text("Done.")
        shows(f"{found} Your wallet now has 30 EUR.")
        assert answer.inner_text().startswith(before)

        ask()
        page.click("#no")
        shows(f"{found} The refund was refused.")
        expect(outcome).to_have_text("Done.")

        ask()  # This turn is stopped while it waits, and the next one in mid-answer.
        expect(approval).to_be_visible()
        page.click("#halt")
        expect(outcome).to_have_text("Stopped.")
        expect(approval).to_be_hidden()
        first_gate.touch()
        ask()
        shows("Let")
        page.click("#halt")
        expect(outcome).to_have_text("Stopped.")
        page.reload()
        expect(outcome).to_have_text("Stopped.")

        first_gate.unlink()
        ask()
        page.click("#yes")
        shows(f"{found} Your wallet now has 60 EUR.")


def test_the_test_of_the_bank_example_passes_without_a_system(newcomer: Newcomer) -> None:
    (newcomer.folder / "bank.py").write_text(WHILE_UP["bank"])
    (newcomer.folder / "test_bank.py").write_text(BANK_TEST)
    assert "1 passed" in newcomer.run(sys.executable, "-m", "pytest", "test_bank.py")


@pytest.mark.long
def test_the_http_example_stores_a_message_and_follows_it(newcomer: Newcomer) -> None:
    block = next(text for language, text in BLOCKS if language == "sh" and "--http 4437" in text)
    *lines, follow, down = block.replace("4437", str(unused_port())).splitlines()
    # A user would press Ctrl-C once the message arrives. The test closes the stream instead.
    close = "curl -X POST $S -H 'stream-closed: true'"
    try:
        output = newcomer.run("sh", "-ec", "\n".join([*lines, close, follow]))
    finally:
        newcomer.run("sh", "-c", down)
    assert '{"text":"the roses are out"}' in output


@pytest.mark.parametrize("name", [pytest.param(name, marks=[pytest.mark.long] * (name != "chat-data")) for name in EMBEDDED])
def test_each_documented_program_runs_unchanged(newcomer: Newcomer, name: str) -> None:
    if "import serve" in EMBEDDED[name]:
        pytest.importorskip("ray.serve", exc_type=ImportError)
    output = newcomer.run(sys.executable, "-c", EMBEDDED[name].replace("8000", str(unused_port())))
    for line in EXPECTED_OUTPUT[name]:
        assert line in output
