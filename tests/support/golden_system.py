"""The current code, running on a release's golden files."""

import json
import os
import subprocess
import sys
from contextlib import ExitStack, contextmanager
from functools import cached_property

import golden
from local_system.system import COMMAND_TIMEOUT_S, LocalSystem
from trilogue.client import SyncClient

IN_PROCESS = """
import sys
from trilogue.cluster import launch

with launch(in_process=True, data=sys.argv[1], timeout_s=float(sys.argv[2])):
    print("up", flush=True)
    sys.stdin.read()
"""
COMMANDS = """
import contextlib, io, json, sys
from trilogue.cli.main import run

for line in sys.stdin:
    out, err = (io.TextIOWrapper(io.BytesIO(), "utf-8", write_through=True) for _ in range(2))
    with contextlib.redirect_stdout(out), contextlib.redirect_stderr(err):
        code = run(json.loads(line))
    print(json.dumps([code, out.buffer.getvalue().decode(), err.buffer.getvalue().decode()]), flush=True)
"""
"""Runs all commands of a system in one process, because most of a command's time goes to its imports."""
NEW = "new"
"""The directory of a system without any data."""


class Opened:
    """A running system and its files. `heads` holds each session's head before any test appended to it."""

    def __init__(self, system, files, cleanup):
        self.system, self.files, self._cleanup = system, files, cleanup
        self.client = cleanup.enter_context(self.connect("reader"))
        self.heads = self.client.heads(files.sessions)
        self._running = set()

    def connect(self, sender, token=golden.TOKEN, **options):
        address = ",".join(self.system.run_file()["addresses"])
        return SyncClient(sender, address=address, token=token, connect_timeout_s=COMMAND_TIMEOUT_S, **options)

    @cached_property
    def _commands(self):
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
        process = subprocess.Popen([sys.executable, "-c", COMMANDS], env=self.system.environment, **pipes)
        self._cleanup.callback(self._cleanup.enter_context(process).kill)
        return process

    def _run(self, *arguments):
        words = [*map(str, arguments), "--data", str(self.system.data)]
        print(json.dumps(words), file=self._commands.stdin, flush=True)
        return subprocess.CompletedProcess(words, *json.loads(self._commands.stdout.readline()))

    def command(self, *arguments):
        """Run a `trilogue` command that must succeed, and return its output."""
        done = self._run(*arguments)
        assert done.returncode == 0, done.stdout + done.stderr
        return done.stdout

    def report(self, *arguments):
        """Run a `trilogue` command with `--json`, and return its report whatever the exit code."""
        done = self._run(*arguments, "--json")
        assert done.stdout, done.stderr
        return json.loads(done.stdout)

    def state(self, app, session, after=0):
        return app.state(self.client, session, after=after, timeout_s=COMMAND_TIMEOUT_S)

    @contextmanager
    def worker(self, target, now_s=None):
        """Run a worker of the app "MODULE:NAME" inside the block. With `now_s`, its clock differs from the system's."""
        environment = dict(self.system.environment)
        if now_s is not None:
            clock = golden.clock(self.system.root / f"clock-{now_s}", now_s)
            environment["PYTHONPATH"] = f"{clock}{os.pathsep}{environment['PYTHONPATH']}"
        command = [sys.executable, "-m", "trilogue.cluster", "handlers", "run", target, "--data", str(self.system.data)]
        with subprocess.Popen(command, env=environment, stdin=subprocess.DEVNULL) as worker:
            try:
                yield
            finally:
                worker.kill()

    def keep_running(self, target):
        """Run one worker of this app until the system ends."""
        if target not in self._running:
            self._running.add(target)
            self._cleanup.enter_context(self.worker(target))


@contextmanager
def _in_one_process(system):
    command = [sys.executable, "-c", IN_PROCESS, str(system.data), str(COMMAND_TIMEOUT_S)]
    with subprocess.Popen(command, env=system.environment, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as program:
        assert program.stdout.readline() == b"up\n"
        yield


@contextmanager
def started(release, directory, *other_parts, in_process=False, up=()):
    """Unpack these parts of a release's files, and start a system on `directory` with its clock at `SOON_AFTER_S`.

    It runs in one process, or else on Ray with the options `up`.
    """
    with ExitStack() as cleanup:
        system = LocalSystem(golden.PARTITIONS)
        cleanup.callback(system.end)
        files = golden.unpack(release, system.root, other_parts if directory == NEW else (directory, *other_parts))
        system.data = system.root / directory
        if directory == NEW:
            system.data.mkdir(mode=0o700)
            (system.data / "token").touch(mode=0o600)
            (system.data / "token").write_text(golden.TOKEN)
        if directory == "backup":
            system.data = system.root / "restored"
            done = system.run("restore", str(files.backup))
            assert done.returncode == 0, done.stdout + done.stderr
        system.environment["PYTHONPATH"] += f"{os.pathsep}{golden.clock(system.root / 'clock')}"
        if in_process:
            cleanup.enter_context(_in_one_process(system))
        else:
            system.up(*up, *(["--expire-restored"] if directory == "backup" else []))
        yield Opened(system, files, cleanup)
