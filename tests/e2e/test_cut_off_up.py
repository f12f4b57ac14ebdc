"""Interrupt `trilogue up` at any stage, by Ctrl-C, a timeout or `kill -9`. `down` must find every remaining process."""

import contextlib
import os
import secrets
import signal
import subprocess
import sys
from collections.abc import Callable, Iterator
from pathlib import Path

import psutil
import pytest

from local_system.system import directory_on_disk
from local_system.waiting import eventually

DEADLINE_S = 900.0
MARK = "TRILOGUE_TEST_MARK"


class CutOff:
    """A user who starts a system without waiting for it. Every resulting process has a marker in its environment."""

    def __init__(self, root: Path) -> None:
        self.data = root / "it's my data"
        self.mark = secrets.token_hex(8)
        self.output = root / "said"
        kept = {name: value for name, value in os.environ.items() if not name.startswith(("RAY_", "TRILOGUE_", "XDG_"))}
        self.environment = {**kept, "HOME": str(root), MARK: self.mark}

    def start(self) -> subprocess.Popen[bytes]:
        command = [
            sys.executable,
            "-m",
            "trilogue.cluster",
            "up",
            "--timeout",
            str(DEADLINE_S),
            "--data",
            str(self.data),
            "--partitions",
            "1",
        ]
        with self.output.open("wb") as sink:
            return subprocess.Popen(command, env=self.environment, stdin=subprocess.DEVNULL, stdout=sink, stderr=sink)

    def down(self, *options: str) -> str:
        command = [sys.executable, "-m", "trilogue.cluster", "down", *options]
        done = subprocess.run(command, env=self.environment, capture_output=True, text=True, timeout=DEADLINE_S)
        assert done.returncode == 0, done.stderr
        return done.stdout

    def processes(self) -> list[psutil.Process]:
        """Return all live processes that have the marker."""
        found = []
        for process in psutil.process_iter():
            with contextlib.suppress(psutil.Error, OSError):
                if f"{MARK}={self.mark}".encode() in Path(f"/proc/{process.pid}/environ").read_bytes().split(b"\0"):
                    found.append(process)
        return found

    def runs(self, word: str) -> bool:
        """Return true if a marked process has `word` in its command line."""
        for process in self.processes():
            with contextlib.suppress(psutil.Error):
                if word in " ".join(process.cmdline()):
                    return True
        return False

    def has_said(self, text: str) -> bool:
        return text in self.output.read_text(errors="replace")


@pytest.fixture
def user() -> Iterator[CutOff]:
    root = directory_on_disk("trilogue-cut-off-")
    one = CutOff(root)
    try:
        yield one
    finally:
        while left := one.processes():
            for process in left:
                with contextlib.suppress(psutil.Error):
                    process.kill()
            psutil.wait_procs(left, 5)
        subprocess.run(["rm", "-rf", str(root)], check=True)


Moment = Callable[[CutOff], bool]
MOMENTS: dict[str, Moment] = {
    "the data directory exists": lambda user: user.data.exists(),
    "Ray's token exists": lambda user: (user.data / "ray_token").exists(),
    "the run file exists": lambda user: (user.data / "run.json").exists(),
    "`ray start` runs": lambda user: user.runs("trilogue.cluster.on_ray.ray_start"),
    "the GCS runs": lambda user: user.runs("gcs_server"),
    "the raylet runs": lambda user: user.runs("raylet/raylet"),
    "actors are being created": lambda user: user.has_said("creating "),
    "all actors are up": lambda user: user.has_said("7 of 7 actors are up"),
}


def check_down_finds_everything(user: CutOff, *options: str) -> None:
    user.down(*options)
    left = [process.cmdline() for process in user.processes()]
    assert not left, f"`trilogue down` left {left}"
    assert not (user.data / "run.json").exists()


@pytest.mark.fault("`trilogue up` is killed during startup")
def test_down_needs_no_options_to_stop_the_ray_processes_of_a_killed_up_command(user: CutOff) -> None:
    """`up` is killed while it is starting Ray."""
    starting = user.start()
    noted = Path(user.environment["HOME"]) / ".local/state/trilogue/run.json"  # written last, just before Ray starts
    eventually(lambda: noted.exists() and user.runs("trilogue.cluster.on_ray.ray_start"), DEADLINE_S, "`ray start` runs")
    starting.kill()
    starting.wait()
    check_down_finds_everything(user)


@pytest.mark.long
@pytest.mark.timeout(900)
@pytest.mark.parametrize(
    ("moment", "how"),
    [
        *((moment, how) for moment in MOMENTS for how in ("kill", "terminate-twice")),
        ("`ray start` runs", "interrupt"),
        ("all actors are up", "terminate-then-kill"),
    ],
)
def test_down_finds_every_process_after_up_is_interrupted(user: CutOff, moment: str, how: str) -> None:
    starting = user.start()
    eventually(lambda: MOMENTS[moment](user) or starting.poll() is not None, DEADLINE_S, moment)
    assert starting.poll() is None, user.output.read_text()
    if how == "kill":
        starting.kill()
    elif how == "interrupt":
        starting.send_signal(signal.SIGINT)
    else:
        starting.terminate()  # Like `timeout`, which signals the process and then its group.
        starting.terminate()
    if how == "terminate-then-kill":  # as `timeout -k` does
        eventually(lambda: starting.poll() is not None or not user.runs("raylet/raylet"), DEADLINE_S, "the cleanup has begun")
        starting.kill()
    code = starting.wait(DEADLINE_S)
    if how in ("interrupt", "terminate-twice"):
        output = user.output.read_text()
        assert code == 130, output
        assert "Traceback" not in output
        assert "interrupted while starting the system; nothing is running" in output.splitlines()[-1]
        assert not user.processes()
    check_down_finds_everything(user, "--data", str(user.data))
