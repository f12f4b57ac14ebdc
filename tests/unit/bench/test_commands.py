"""`trilogue bench` reports usage errors in one line before it starts anything, and its output has a stable format."""

import io
import json
import subprocess
from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from matplotlib.image import imread
from rich.console import Console
from typer.main import get_group

from trilogue.actors.protocol.errors import DirectoryUnusable, Unavailable
from trilogue.actors.runtime.locks import lock_directory
from trilogue.bench.cli import app
from trilogue.bench.harness import scratch, system
from trilogue.bench.harness.baseline import HardwareBaseline, measure_baseline
from trilogue.bench.harness.scratch import SCRATCH_MARK
from trilogue.bench.harness.system import SystemOptions, pids_by_role, scratch_directory
from trilogue.bench.load.checker import Anomalies
from trilogue.bench.load.driver import Report
from trilogue.bench.load.machine import commit
from trilogue.bench.output import plots
from trilogue.bench.output.report import (
    BaselineFigures,
    BenchOutcome,
    BenchResult,
    CpuUs,
    Latency,
    show,
    spread,
    with_conditions,
    write_json,
)
from trilogue.bench.scenarios import redis_recipe
from trilogue.cli.main import run
from trilogue.cluster.files import PROGRAM, RayRun, RunFile
from trilogue.cluster.health import kinds


@pytest.mark.parametrize(
    ("arguments", "named"),
    [
        ("throughput --messages 0", "--messages"),
        ("throughput --rate 0", "--rate"),
        ("throughput --messages 5 --seconds 5", "leave one out"),
        ("throughput --rate 1000000 --seconds 1m", "exceeds 20,000,000 messages"),
        ("throughput --skew -1", "from 0 to 5"),
        ("throughput --skew nan", "from 0 to 5"),
        ("throughput --sessions 0", "--sessions"),
        ("throughput --body-bytes 3", "--body-bytes"),
        ("throughput --partitions 0", "--partitions"),
        ("throughput --plot picture.gif", ".png or .svg"),
        ("throughput --json /nowhere/at/all.json", "not a writable directory"),
        ("throughput --json /", "is not a writable file"),
        ("throughput --address 127.0.0.1:1 --data here", "leave out --address"),
        ("throughput --address 127.0.0.1:1 --partitions 2", "leave out --address"),
        ("throughput --outbox /dev/null", "name a new file"),
        ("scale --machines 3,65", "from 1 to 64, like 3,6,12"),
        ("scale --control --cores 0 --machines 3", "a multiple of the smallest"),
        ("scale --control --cores 0 --machines 3,7", "a multiple of the smallest"),
        ("scale --cores 0.01", "at least 0.05"),
        ("scale --cores nan", "at least 0.05"),
        ("scale --workloads send", "not one of sends, calls, pipelined"),
        ("throughput --processes 3 --sessions 2", "raise --sessions"),
        ("throughput --processes 3 --rate 2 --seconds 1", "each needs a session and a message"),
        ("throughput --processes 2 --skew 1", "--skew applies to a single client"),
        ("throughput --processes 2 --outbox file", "--outbox FILE applies to a single client"),
        ("throughput --timeout 0", "--timeout"),
        ("throughput --ray-address=", "--ray-address is empty"),
        ("throughput --address 127.0.0.1:1 --ray-address 127.0.0.1:1", "leave out --address"),
        ("failover --ray-address 127.0.0.1:1", "on this machine alone: leave out --ray-address"),
        ("latency", "`bench latency` was removed: use `bench chat --workloads lone`"),
        ("gateway --messenger", "`bench gateway` was removed"),
        ("scale --machines 3,x", "like 3,6,12"),
        ("chat --workloads lone,neighbours", "name it alone"),
        ("idle --seconds 0", "--seconds"),
        ("sessions --sessions 99", "--sessions"),
        ("failover --kills 0", "--kills"),
        ("failover --kill raylet", "'raylet' is not one of"),
        ("chat --workloads lone,pipelined", "'pipelined' is not one of lone, callers"),
        ("chat --workloads neighbours --address 127.0.0.1:1", "leave out --address"),
        ("chat --processes 0", "--processes"),
        ("chat --seconds 0", "--seconds"),
        ("chat --address 127.0.0.1:1 --partitions 2", "leave out --address"),
        ("calls --workloads history", "'history' is not one of lone, callers, read-only"),
        ("calls --restate nowhere", "is not an executable file"),
        ("peers --peers pulsar", "'pulsar' is not one of trilogue, nats"),
        ("peers --configurations fast", "--configurations"),
        ("peers --workloads ,", "--workloads"),
    ],
)
def test_usage_error_prints_one_line_and_exits_with_2(
    arguments: str, named: str, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    def started(*_: object) -> None:
        raise AssertionError("usage errors must be detected before anything is started")

    monkeypatch.setattr(system, "scratch_directory", started)
    assert run(["bench", *arguments.split()]) == 2
    output = capsys.readouterr().err
    assert named in output
    assert len(output.splitlines()) == 1


@pytest.mark.parametrize(
    ("peer", "variable", "command"),
    [("kafka", "KAFKA_HOME", "curl"), ("nats", "NATS_SERVER", "go install"), ("redis", "REDIS_SERVER", "apt install")],
)
def test_error_for_a_missing_rival_system_shows_how_to_install_it(peer, variable, command, monkeypatch, capsys, tmp_path):
    monkeypatch.setenv(variable, str(tmp_path / "absent"))
    assert run(["bench", "peers", "--peers", peer]) == 1
    message = capsys.readouterr().err
    assert variable in message
    assert command in message


def test_missing_redis_server_prints_install_advice(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(redis_recipe, "find_server", lambda: None)
    assert run(["bench", "redis-recipe"]) == 1
    assert "make servers" in capsys.readouterr().err


@pytest.mark.parametrize("command", get_group(app).commands)
def test_each_command_passes_valid_options_to_its_scenario(command, monkeypatch, capsys):
    def refuse():
        raise Unavailable("the scenario asked for a directory")

    monkeypatch.setattr(system, "check_platform", refuse)
    monkeypatch.setattr("trilogue.bench.harness.cluster_machines.check_platform", refuse)
    monkeypatch.setenv("REDIS_SERVER", "redis-server")
    assert run(["bench", command, "--timeout", "5m"]) == 1
    assert "the scenario asked for a directory" in capsys.readouterr().err


def test_result_names_the_commit_of_a_checkout():
    described = subprocess.run(["git", "describe", "--always", "--tags"], cwd=Path(__file__).parent, capture_output=True)
    if described.returncode:
        pytest.skip("this is not a git checkout")
    assert commit().removesuffix("-dirty") == described.stdout.decode().strip()


# ------------------------------------------------------------------ directories and systems


def test_scratch_directory_on_tmpfs_is_refused_and_removed(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.setattr(scratch, "filesystem_of", lambda _: "tmpfs")
    with (
        pytest.raises(DirectoryUnusable, match="fdatasync means nothing"),
        scratch_directory(SystemOptions(data=tmp_path / "deep")),
    ):
        raise AssertionError("not reached")
    assert list(tmp_path.iterdir()) == []


def test_scratch_directory_is_removed_with_the_parents_created_for_it(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.setattr(scratch, "filesystem_of", lambda _: "ext4")
    with scratch_directory(SystemOptions(data=tmp_path / "deep" / "down")) as directory:
        (directory / "data").mkdir()
        assert directory.parent == tmp_path / "deep" / "down"
    assert list(tmp_path.iterdir()) == []


def test_only_the_scratch_directories_of_killed_benchmarks_are_removed(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.setattr(scratch, "filesystem_of", lambda _: "ext4")
    dead, living, foreign = (tmp_path / f"bench-{name}" for name in ("dead", "living", "foreign"))
    temp_dir = tmp_path / "trilogue-12345678"
    for directory in (dead / "data", living, foreign, temp_dir):
        directory.mkdir(parents=True)
    for directory in (dead, living):
        (directory / SCRATCH_MARK).touch()
    ray = RayRun("127.0.0.1:1", str(temp_dir), pids={PROGRAM: 1})
    RunFile("c", str(dead / "data"), "", "launch", ray, "").write(dead / "data" / "run.json")
    lock = lock_directory(living)
    with scratch_directory(SystemOptions(data=tmp_path)) as directory:
        assert sorted(tmp_path.iterdir()) == sorted([living, foreign, directory])
    lock.release()


def test_only_processes_on_this_machine_are_counted() -> None:
    session = {"role": "session", "pid": 1, "address": "127.0.0.1:1"}
    status = {"actors": {"session-0": session, "store-1": {"role": "store", "pid": 1, "address": "10.0.0.7:1"}, "x": {}}}
    assert pids_by_role(status) == {"session": [1], "store": []}


@pytest.mark.part("programs")
def test_the_floor_leaves_no_files_behind(tmp_path: Path) -> None:
    floor = measure_baseline(tmp_path, 256, timeout_s=600, part_s=0.01)
    assert min(floor.small_frames_ns) > 0
    assert floor.messages > 0
    assert list(tmp_path.iterdir()) == []


def test_a_start_waits_as_long_as_the_timeout_says(monkeypatch, capsys, tmp_path):
    def launch(*, timeout_s, **_):
        raise Unavailable(f"not started within {timeout_s:g} s")

    monkeypatch.setattr(scratch, "filesystem_of", lambda _: "ext4")
    monkeypatch.setattr("trilogue.cluster.launch", launch)
    for command in ("throughput", "peers --peers trilogue"):
        monkeypatch.setattr("trilogue.bench.harness.runner.measure_baseline", lambda *_: HardwareBaseline([1], [1]))
        assert run(["bench", *command.split(), "--timeout", "10m", "--data", str(tmp_path)]) == 1
        assert "not started within 600 s" in capsys.readouterr().err


# ------------------------------------------------------------------ output

KEYS = [
    "command", "commit", "machine", "settings", "messages", "seconds", "messages_per_s", "latency_ms", "lost", "duplicated",
    "reordered", "cpu_us_per_message", "floor", "rows",
]  # fmt: skip


def result(**changed: Any) -> BenchResult:
    machine = {"cpu": "x", "cores": 2, "memory_gib": 8, "kernel": "Linux", "python": "3.11", "filesystem": "ext4"}
    values: dict[str, Any] = {
        "command": "throughput", "commit": "v0", "machine": machine, "settings": {"sessions": 64, "offered_messages_per_s": 5},
        "messages": 1000, "seconds": 0.01, "messages_per_s": 100_000.0, "latency_ms": Latency(1, 2, 3, 4), "lost": 0,
        "duplicated": 0, "reordered": 0, "cpu_us_per_message": CpuUs(4, None, 2), "floor": BaselineFigures(0.3, 400_000),
    }  # fmt: skip
    return BenchResult(**values | changed)


def shown(outcome: BenchOutcome) -> str:
    console = Console(width=120, file=io.StringIO())
    show(outcome, console)
    return console.file.getvalue()  # type: ignore[attr-defined]


def test_json_has_the_common_keys_followed_by_command_specific_keys(tmp_path: Path) -> None:
    row = result(own={"partitions": 1, "nodes": 1})
    write_json(result(rows=[row], own={"stalls": [{"epoch": 1}], "lag_ms": Latency()}), tmp_path / "result.json")
    written = json.loads((tmp_path / "result.json").read_text())
    assert list(written) == [*KEYS, "stalls", "lag_ms"]
    assert list(written["latency_ms"]) == list(written["lag_ms"]) == ["p50", "p99", "p999", "max"]
    assert written["cpu_us_per_message"] == {"client": 4, "session": None, "store": 2}
    assert list(written["floor"]) == ["latency_ms_p50", "messages_per_s", "spread"]
    assert set(written["rows"][0]) == {*KEYS, "partitions", "nodes"} - {"rows"}


def test_the_headline_says_what_the_floor_is_and_only_a_commit_is_called_one() -> None:
    for commit_name, footer in ("v0", "commit v0"), ("trilogue 0.7.0", "trilogue 0.7.0"):
        measured = result(commit=commit_name)
        first, *_, last = shown(BenchOutcome(result=measured, summary=measured.rate_summary)).splitlines()
        assert (first, last) == ("100,000 messages/s, 0.25 × the floor (bare sockets and synced files)", footer)


def test_report_shows_the_anomaly_counts_in_its_first_line() -> None:
    """CPU time that was not measured is shown as "not known"."""
    text = shown(
        BenchOutcome(result=result(), summary="100,000 messages/s", read="1,000 messages read back", also={"stale acks": 0})
    )
    first = "100,000 messages/s · 1,000 messages read back: lost 0, duplicated 0, reordered 0, stale acks 0"
    assert text.splitlines()[0] == first
    assert "client 4.00 µs, session not known, store 2.00 µs" in text
    assert "offered messages/s 5" in text


@pytest.mark.parametrize("found", [{"lost": 2}, {"duplicated": 2}, {"reordered": 2}, {"stale acks": 2}])
def test_run_with_anomalies_fails_and_reports_them_first(found: dict[str, int]) -> None:
    changed = {} if "stale acks" in found else found
    outcome = BenchOutcome(result=result(**changed), summary="fast", also={} if changed else found, examples=["room seq 7"])
    text = shown(outcome)
    assert outcome.failed
    assert text.startswith("FAILED: ")
    assert f"{next(iter(found))} 2" in text
    assert "room seq 7" in text


def test_a_result_names_the_problems_of_its_system() -> None:
    outcome = with_conditions(BenchOutcome(result=result(), summary="fast"), [kinds.LOW_PRIORITY.problem("niceness is 15")])
    assert "The system has a problem: niceness is 15: start Ray with" in shown(outcome)
    assert [one["sentence"] for one in outcome.result.as_json()["problems"]] == ["niceness is 15"]


@pytest.mark.parametrize(("floor_spread", "load_spread", "is_unsteady"), [(1.4, 1.4, False), (2, 1, True), (1, 2, True)])
def test_a_result_names_an_unsteady_machine(floor_spread, load_spread, is_unsteady) -> None:
    measured = result(floor=BaselineFigures(0.3, 400_000, floor_spread))
    outcome = with_conditions(BenchOutcome(result=measured, summary="fast", spread=load_spread), [])
    assert outcome.result.as_json()["unsteady"] == is_unsteady
    assert outcome.headline == ("fast (unsteady machine)" if is_unsteady else "fast")
    assert ("ran 2.0 times as fast" in shown(outcome)) == is_unsteady


def test_percentiles_round_up_to_an_observed_latency() -> None:
    assert Latency.of(np.arange(1, 5) * 1_000_000) == Latency(3, 4, 4, 4)
    assert Latency.of(np.zeros(0, np.int64)) == Latency()
    assert spread([4.0, 1.0, 2.0, 3.0]) == {"p50": 3.0, "max": 4.0}


WAITS = np.random.default_rng(1).integers(1_000_000, 9_000_000, 5000)
REPORT = Report(messages=1000, seconds=0.01, cpu_s={}, verdict=Anomalies(), acked_ns=WAITS)


@pytest.mark.part("programs")
@pytest.mark.parametrize(
    ("panels", "drawn"),
    [
        ([plots.percentiles({"full load": WAITS, "floor": WAITS // 9})], "full load"),
        ([plots.percentiles({"one": WAITS[:1], "none": WAITS[:0]})], "percentile"),
        (
            [plots.over_time(REPORT), [plots.ranking("MiB", {"grown": 3, "shrunk": -1, "unknown": None})] * 2],
            "Acks over time",
        ),
        (
            [
                plots.strips("kill", [[40.0, 0.0, float("nan")]] * 60, 10, 10, 4000, [9.0] * 60),
                plots.stalls("kill", [9.0] * 60),
            ],
            "Stalls",
        ),
    ],
)
def test_each_chart_shows_the_headline_and_the_anomaly_counts(
    panels: list[Callable[..., None]], drawn: str, tmp_path: Path
) -> None:
    outcome = BenchOutcome(result=result(), summary="100 messages/s", read="all read back", panels=panels)
    plots.save(outcome, tmp_path / "picture.svg")
    text = (tmp_path / "picture.svg").read_text()
    assert drawn in text
    assert "100 messages/s" in text
    assert "lost 0" in text


@pytest.mark.parametrize("words", [0, 30, 60])
def test_a_plot_shows_its_whole_headline(words, tmp_path):
    outcome = BenchOutcome(result=result(), summary=" ".join(["mmm"] * words), panels=[lambda axes: None])
    plots.save(outcome, tmp_path / "picture.png")
    right_edge = imread(tmp_path / "picture.png")[:, -10:]
    assert (right_edge == 1).all()
