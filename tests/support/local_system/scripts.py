"""Runs small programs as users write them: each is a main script in a process of its own."""

import os
import subprocess
import sys
import textwrap

from local_system.waiting import eventually

DEADLINE_S = 300


class Scripts:
    """Writes scripts into `folder`, and runs them there. They cannot see the user's own systems."""

    def __init__(self, folder):
        self.folder = folder
        self.environment = {name: value for name, value in os.environ.items() if not name.startswith("TRILOGUE_")}
        self.environment |= {"XDG_STATE_HOME": str(folder / "state"), "XDG_DATA_HOME": str(folder / "share")}
        self._started = []

    def start(self, *parts, **variables):
        """Start a script that consists of these parts."""
        path = self.folder / f"script_{len(self._started)}.py"
        path.write_text("\n".join(map(textwrap.dedent, parts)))
        return self._start([path], variables)

    def command(self, *words, **variables):
        """Start a `trilogue` command."""
        return self._start(["-m", "trilogue.cluster", *words], variables)

    def python(self, *words):
        """Start Python with these arguments."""
        return self._start(words, {})

    def _start(self, words, variables):
        log = self.folder / f"output_{len(self._started)}.txt"
        with log.open("wb") as sink:
            process = subprocess.Popen(
                [sys.executable, "-u", *map(str, words)],
                env=self.environment | variables,
                cwd=self.folder,
                stdin=subprocess.PIPE,
                stdout=sink,
                stderr=sink,
            )
        self._started.append(Running(process, log))
        return self._started[-1]

    def close(self):
        for one in self._started:
            one.kill()


class Running:
    def __init__(self, process, log):
        self.process, self._log = process, log

    @property
    def output(self):
        return self._log.read_text(errors="replace")

    def until(self, text, count=1):
        """Wait until the program has printed `text` that many times."""
        eventually(lambda: self.process.poll() is not None or self.output.count(text) >= count, DEADLINE_S, lambda: self.output)
        assert self.output.count(text) >= count, self.output
        return self

    def finish(self, code=0):
        """Close the program's input, wait for its exit code, and return its output."""
        self.process.stdin.close()
        assert self.process.wait(DEADLINE_S) == code, self.output
        return self.output

    def kill(self):
        self.process.kill()
        self.process.wait()
        self.process.stdin.close()
