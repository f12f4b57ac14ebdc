"""Follow docs/learn/tutorial.md as its reader does. The files, the commands and their expected output all come from the page.

The test departs from the page in three ways. It installs nothing, it uses a free port, and it gives `up` more time.
"""

import re
import signal
import subprocess
from contextlib import ExitStack
from pathlib import Path

import httpx
import pytest

from local_system.ports import unused_port
from local_system.waiting import eventually

from .test_readme import DEADLINE_S, ROOT, Newcomer, new_user

pytestmark = [pytest.mark.part("gate"), pytest.mark.starts_first]

BLOCK = re.compile(r'^```(\w+)(?: title="(.*?)")?\n(.*?)^```', re.MULTILINE | re.DOTALL)
EXAMPLE_PID = "12345"
ADDITION = "Add to "
"""How the title of a block begins that the reader appends to a file."""
MAIL = "mail to the manager"
"""What the refund's first step prints. The page promises that it does not run again after the kill."""
STAYS_RUNNING = ("trilogue dev ", "python ")
"""The reader continues while these commands run."""
OBSERVES = ("trilogue state ", "trilogue timeline ", "trilogue handlers status")
"""These commands change nothing, and show what happens in the background. They are repeated until their output is as shown."""


def pattern(lines: list[str]) -> str:
    """Translate expected output into a regular expression. A line `…` stands for any lines, and another `…` for any text."""
    texts = (re.escape(line).replace("…", ".*").replace(EXAMPLE_PID, r"\d+") for line in lines)
    return "".join(r"(?:.*\n)*" if text == ".*" else text + r" *\n" for text in texts)


class Terminal:
    """Runs one command at a time, and compares its output with the page."""

    def __init__(self, user: Newcomer, log: Path) -> None:
        self._user, self._log = user, log
        self._process: subprocess.Popen | None = None
        self._expected: list[str] = []

    @property
    def output(self) -> str:
        return self._log.read_text()

    def enter(self, command: str, expected: list[str]) -> None:
        self._start(command)
        if command.startswith(STAYS_RUNNING):
            self.expect(expected)
            return

        def is_as_shown() -> bool:
            self._process.wait(DEADLINE_S)
            if re.fullmatch(pattern(expected), self.output):
                return True
            assert command.startswith(OBSERVES), f"$ {command}\n{self.output}"
            outputs.append(self.output)
            self._start(command)
            return False

        outputs: list[str] = []
        eventually(is_as_shown, DEADLINE_S, lambda: f"$ {command}\n{outputs[-1]}")

    def expect(self, more: list[str]) -> None:
        """Wait until the running command has also printed these lines."""
        self._expected += more
        shown = re.compile(pattern(self._expected))
        eventually(lambda: self._process.poll() is not None or shown.match(self.output), DEADLINE_S, lambda: self.output)
        assert shown.match(self.output), self.output

    def press_ctrl_c(self) -> None:
        self._process.send_signal(signal.SIGINT)
        assert self._process.wait(DEADLINE_S) == 0, self.output

    def close(self) -> None:
        if self._process is not None:
            self._process.kill()
            self._process.wait()

    def _start(self, command: str) -> None:
        if self._process is not None:
            self._process.wait(DEADLINE_S)
        self._expected = []
        # The output is a file, so Python would buffer it and curl would show its progress.
        environment = self._user.environment | {"PYTHONUNBUFFERED": "1", "no_proxy": "*"}
        command = re.sub(r"^curl ", "curl -sS ", command)
        with self._log.open("wb") as sink:
            self._process = subprocess.Popen(
                ["sh", "-c", f"exec {command}"],
                cwd=self._user.folder,
                env=environment,
                stdin=subprocess.DEVNULL,
                stdout=sink,
                stderr=sink,
            )


def adapted(command: str, port: int, first_terminal: Terminal) -> str:
    if EXAMPLE_PID in command:
        return command.replace(EXAMPLE_PID, re.search(r"\(pid (\d+)\)", first_terminal.output)[1])
    if command.startswith("trilogue dev "):
        return f"{command} --http {port}"
    if command.startswith("trilogue up "):
        return f"{command} --timeout {DEADLINE_S}"
    return command


def edit(path: Path, diff: str) -> None:
    old, new = ("".join(line[1:] for line in diff.splitlines(keepends=True) if line[0] == sign) for sign in "-+")
    assert path.read_text().count(old) == 1
    path.write_text(path.read_text().replace(old, new))


@pytest.mark.fixed
@pytest.mark.timeout(3600)
@pytest.mark.long
def test_each_step_of_the_tutorial_gives_the_output_that_it_shows(tmp_path_factory: pytest.TempPathFactory) -> None:
    user, port = new_user(tmp_path_factory), unused_port()
    logs, user.folder = user.folder, user.folder / "shop"
    user.folder.mkdir()
    install, *blocks = BLOCK.findall((ROOT / "docs/learn/tutorial.md").read_text().replace("4437", str(port)))
    assert "pip install" in install[2]
    assert any(language == "console" and MAIL in text for language, _, text in blocks)
    terminals = {f"Terminal {k}": Terminal(user, logs / f"terminal-{k}.txt") for k in (1, 2, 3)}
    with ExitStack() as stack:
        stack.callback(user.run, "trilogue", "down", "--data", "data")
        for terminal in terminals.values():
            stack.callback(terminal.close)
        for language, title, text in blocks:
            if title.startswith(ADDITION):
                with (user.folder / title.removeprefix(ADDITION)).open("a") as file:
                    file.write(f"\n\n{text}")
            elif language == "python":
                (user.folder / title).write_text(text)
            elif language == "diff":
                edit(user.folder / title, text)
            else:
                continued, *commands = (part.splitlines() for part in re.split(r"^\$ ", text, flags=re.MULTILINE))
                if continued == ["^C"]:
                    assert MAIL not in terminals[title].output
                    terminals[title].press_ctrl_c()
                elif continued:
                    terminals[title].expect(continued)
                for command, *expected in commands:
                    terminals[title].enter(adapted(command, port, terminals["Terminal 1"]), expected)
                    if command.startswith("trilogue dev ") or "--http" in command:
                        assert httpx.get(f"http://127.0.0.1:{port}/console/", trust_env=False, timeout=DEADLINE_S).is_success
