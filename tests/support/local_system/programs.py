"""Control ``local_system.load`` processes from tests: start them, send commands, kill them and restart them."""

import json
import queue
import signal
import subprocess
import sys
import threading
import time
from dataclasses import asdict, replace
from pathlib import Path
from typing import Any

from local_system.load import Config
from local_system.system import LocalSystem

ANSWER_S = 600.0


class LoadProgram:
    """A handle for one load program across its restarts."""

    def __init__(self, system: LocalSystem, config: Config) -> None:
        self._system = system
        self.config = config
        self._start()

    @property
    def name(self) -> str:
        """The program's name in the history."""
        return self.config.name

    def wait_until_started(self) -> None:
        """Wait until the program's client is open and its readers have started."""
        self.answer(ANSWER_S, "start")

    def ask(self, command: str, argument: Any = None, *, deadline_s: float = ANSWER_S) -> dict[str, Any]:
        """Send a command and wait for the response."""
        self.tell(command, argument)
        return self.answer(deadline_s, command)

    def tell(self, command: str, argument: Any = None) -> None:
        """Send a command without waiting. Call `answer` to get the response."""
        assert self._process.stdin is not None
        self._told += 1
        try:
            self._process.stdin.write(json.dumps([self._told, command, argument]) + "\n")
            self._process.stdin.flush()
        except OSError:
            raise AssertionError(self._died(command)) from None

    def answer(self, deadline_s: float, command: str) -> dict[str, Any]:
        """Wait for the response to the last command. Discard late responses to earlier commands."""
        deadline = time.monotonic() + deadline_s
        while True:
            try:
                line = self._answers.get(timeout=max(0.0, deadline - time.monotonic()))
            except queue.Empty:
                raise AssertionError(f"{self.name} did not respond to {command!r} within {deadline_s:g} s") from None
            if not line:
                raise AssertionError(self._died(command))
            number, answer = json.loads(line)
            if number == self._told:
                return dict(answer)

    def signal(self, number: signal.Signals) -> None:
        """Send a signal to the process."""
        self._process.send_signal(number)

    def kill(self) -> None:
        """`kill -9` the process, so that nothing is flushed or closed."""
        self._process.kill()
        self._process.wait()

    def live_again(self, **changes: Any) -> None:
        """Restart the program on the same outbox."""
        assert self._process.poll() is not None, f"{self.name} is still alive"
        self.config = replace(self.config, life=self.config.life + 1, seed=self.config.seed + 1, **changes)
        self._start()
        self.wait_until_started()

    def stop(self) -> None:
        """Stop the program cleanly, and fail if it exits with an error."""
        self.tell("stop")
        code = self._process.wait(ANSWER_S)
        assert code == 0, self._died("stop")

    def end(self) -> None:
        """Make sure that the process has exited."""
        self.kill()
        for stream in (self._process.stdin, self._process.stdout):
            if stream is not None:
                stream.close()

    def _start(self) -> None:
        log = self._log_file()
        with log.open("ab") as sink:
            self._process = subprocess.Popen(
                [sys.executable, "-m", "local_system.load", json.dumps(asdict(self.config))],
                env=self._system.environment,
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=sink,
                text=True,
            )
        self._told = 0  # The number of commands sent to this incarnation.
        self._answers: queue.Queue[str] = queue.Queue()
        threading.Thread(target=_lines, args=(self._process, self._answers), daemon=True).start()

    def _log_file(self) -> Path:
        return Path(self.config.history) / f"{self.name}.log"

    def _died(self, command: str) -> str:
        last = self._log_file().read_text(errors="replace")[-2000:]
        return f"{self.name} exited with {self._process.wait(ANSWER_S)} during the command {command!r}: {last}"


def _lines(process: subprocess.Popen[str], answers: queue.Queue[str]) -> None:
    """Forward the program's output lines to `answers`, followed by an empty line at EOF."""
    assert process.stdout is not None
    try:
        for line in process.stdout:
            answers.put(line)
    except ValueError:
        pass  # The pipe was closed during the read.
    answers.put("")
