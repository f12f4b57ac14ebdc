"""The example's batch job can fail, be stopped and be continued. It runs with small pieces, and in a worker thread."""

import contextlib
import os
import signal
import subprocess
import sys

import pytest

from batch_job import Service, next_line, write_texts
from example_programs import source_with
from local_system.waiting import eventually
from trilogue import launch

pytestmark = pytest.mark.part("programs")

PATIENCE_S = 120
ROWS = 60
SMALL = {
    "workers=3": "workers=0",
    "attempts=5": "attempts=1",
    "PIECE_ROWS = 250": "PIECE_ROWS = 4",
    "PIECES_AT_ONCE = 8": "PIECES_AT_ONCE = 2",
    "PIECES_PER_CALL = 10_000": "PIECES_PER_CALL = 6",
}


class ManualJob:
    def __init__(self, folder, environment, service):
        self.path, self.environment, self.service = folder / "my texts.parquet", environment, service
        (folder / "job.py").write_text(source_with("batch_job.py", SMALL))
        write_texts(self.path, map(str, range(ROWS)))

    @contextlib.contextmanager
    def started(self):
        command = [sys.executable, "job.py", self.path, self.service.url]
        output = {"stdout": subprocess.PIPE, "stderr": subprocess.STDOUT, "text": True}
        with subprocess.Popen(command, cwd=self.path.parent, env=self.environment, **output) as program:
            try:
                yield program
            finally:
                self.service.held = ()
                program.kill()

    def run(self, exit_code=0):
        """Return the lines that a run prints, and the documents that it sends."""
        before = len(self.service.requests)
        with self.started() as program:
            return lines_of(program, exit_code), sorted(number for number, _ in self.service.requests[before:])

    def await_requests(self, count):
        eventually(lambda: len(self.service.requests) >= count, PATIENCE_S, f"{count} documents are sent")


def lines_of(program, exit_code):
    output, _ = program.communicate(timeout=PATIENCE_S)
    assert program.returncode == exit_code, output
    return output.splitlines()


def success(rows):
    return ["0 failed", str([(f"topic {k}", rows // 4) for k in range(4)])]


@pytest.fixture
def job(tmp_path):
    with launch(in_process=True, data=tmp_path / "data", allow_tmpfs=True) as system, Service().running() as service:
        location = {"TRILOGUE_ADDRESS": system.address, "TRILOGUE_TOKEN_FILE": str(system.data / "token")}
        yield ManualJob(tmp_path, os.environ | location, service)


def test_failures_are_explained_and_only_they_are_sent_again(job):
    job.service.refused = range(0, 40, 2)
    lines, sent = job.run(exit_code=1)
    assert (lines[-2], sent) == ("20 failed", [*range(ROWS)])
    assert ["503" in line for line in lines if line.startswith("row ")] == [True] * 10
    job.service.refused = ()
    lines, sent = job.run()
    assert (lines[-2:], sent) == (success(ROWS), [*range(0, 40, 2)])
    assert not [*job.path.parent.glob("texts-*")]


def test_a_null_and_a_huge_text_fail_only_their_own_rows(job):
    write_texts(job.path, ["0", None, "2".ljust(65 << 20), "3".ljust(3 << 20), *(str(n).ljust(600_000) for n in (4, 5, 6))])
    lines, sent = job.run(exit_code=1)
    assert (lines[-2], sent) == ("2 failed", [0, 3, 4, 5, 6])
    reasons = dict(line.split(": ", 1) for line in lines if line.startswith("row "))
    assert "text" in reasons["row 1"]
    assert "bytes" in reasons["row 2"]


def test_an_empty_file_succeeds(job):
    write_texts(job.path, [])
    lines, sent = job.run()
    assert (lines[-2:], sent) == (["0 failed", "[]"], [])


def test_a_change_of_the_file_affects_only_the_next_run(job):
    job.service.held = [0]
    with job.started() as program:
        job.await_requests(20)  # The call's other pieces pass the slow one.
        write_texts(job.path, map(str, range(100, 108)))
        job.service.held = ()
        assert lines_of(program, 0)[-2:] == success(ROWS)
    lines, sent = job.run()
    assert (lines[-2:], sent) == (success(8), [*range(100, 108)])


@pytest.mark.parametrize("way", ["Ctrl-C", "kill", "stop"])
def test_an_interrupted_job_continues(job, way):
    job.service.held = range(32, ROWS)
    with job.started() as program:
        stop = next_line(program, "To stop: trilogue ").split()[3:]
        job.await_requests(40)
        if way == "stop":
            subprocess.run([sys.executable, "-m", "trilogue.cluster", *stop], env=job.environment, check=True)
            assert lines_of(program, 1)[-1] == "The same command continues the job."
        else:
            program.send_signal(signal.SIGINT if way == "Ctrl-C" else signal.SIGKILL)
            program.communicate(timeout=PATIENCE_S)
        assert len(job.service.requests) == 40
    lines, sent = job.run()
    assert (lines[-2:], {*sent}) == (success(ROWS), {*range(32, ROWS)})
    assert len({*job.service.requests}) == ROWS, "a repeated request has another key"
