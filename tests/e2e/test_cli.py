"""The command line end to end: up, send, tail, status, verify, kill -9 of every process, up again, down."""

import asyncio
import json
import os
import signal
import socket
import subprocess
import sys
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import psutil
import pytest

from local_system.waiting import eventually
from public_surface import check_json
from trilogue.actors.protocol.ids import partition_of
from trilogue.client import SyncClient
from trilogue.cluster.on_ray.head import alive
from trilogue.cluster.running.locate import LocatedSystem, locate
from trilogue.cluster.running.status import gather
from trilogue.cluster.verify.running_system import verify

pytestmark = pytest.mark.starts_first

DEADLINE_S = 900.0


@dataclass
class Shell:
    """A user with a private home and data directory."""

    environment: dict[str, str]
    data: Path

    def __call__(self, *arguments: str, code: int = 0, **environment: str) -> subprocess.CompletedProcess[str]:
        """Run `trilogue …`, and assert the exit code and that any error is one line without a traceback."""
        done = subprocess.run(
            [sys.executable, "-m", "trilogue.cluster", *arguments],
            env={**self.environment, **environment},
            capture_output=True,
            text=True,
            timeout=DEADLINE_S,
            stdin=subprocess.DEVNULL,
        )
        assert "Traceback" not in done.stderr, done.stderr
        assert done.returncode == code, (arguments, done.stdout, done.stderr)
        if code and arguments[0] not in ("up", "down"):
            assert len([line for line in done.stderr.splitlines() if line.startswith("trilogue: ")]) <= 1
        return done

    def fill(self, session: str, count: int) -> None:
        """Store "text 1" and so on from alice, without starting a process for each message."""
        with SyncClient("alice", address=",".join(self.run_file["addresses"]), token=self.data / "token") as client:
            for number in range(1, count + 1):
                client.send(session, b"text %d" % number)

    @property
    def run_file(self) -> dict[str, Any]:
        found: dict[str, Any] = json.loads((self.data / "run.json").read_text())
        return found

    def ray_processes(self) -> list[int]:
        """Return the pids of the Ray that `up` started, including the actors."""
        session = self.run_file["ray"]["session_id"]
        found = []
        for pid in psutil.pids():
            try:
                if os.getsid(pid) == session:
                    found.append(pid)
            except OSError:
                continue
        return found


@pytest.fixture(scope="module")
def shell(tmp_path_factory: pytest.TempPathFactory) -> Shell:
    """A user whose system has not been started."""
    home = tmp_path_factory.mktemp("home")
    kept = {key: value for key, value in os.environ.items() if not key.startswith(("RAY_", "TRILOGUE_", "XDG_"))}
    environment = {**kept, "HOME": str(home), "XDG_STATE_HOME": str(home / "state"), "XDG_DATA_HOME": str(home / "share")}
    return Shell(environment, home / "data")


@pytest.fixture(scope="module")
def running(shell: Shell) -> Iterator[Shell]:
    """The same user, after `up` has started a system."""
    kept = ("--keep-for", "30d", "--keep-bytes", "50GiB")
    done = shell("up", "--data", str(shell.data), "--partitions", "2", "--allow-tmpfs", *kept)
    assert "trilogue is up: 4 stores, 3 SessionActors" in done.stdout
    assert f"trilogue send --data {shell.data} room-42 'hello there'" in done.stdout
    yield shell
    shell("down", "--data", str(shell.data))


def test_sending_and_reading_work_with_each_way_of_locating_the_system(running: Shell) -> None:
    """Through the user's run file, through the data directory, and through an address with a token."""
    assert running("send", "ways", "hello", "--sender", "alice").stdout == "ways 1: stored on 3 stores\n"
    assert "ways 2" in running("send", "ways", "again", "--data", str(running.data)).stdout
    address = {"TRILOGUE_ADDRESS": running.run_file["addresses"][-1], "TRILOGUE_TOKEN_FILE": str(running.data / "token")}
    assert "ways 3" in running("send", "ways", "a\nb \x1b[31m", **address).stdout
    option = ("--address", running.run_file["addresses"][0])
    lines = running("tail", "ways", *option, TRILOGUE_TOKEN_FILE=str(running.data / "token")).stdout.splitlines()
    assert [line.split()[0] for line in lines] == ["1", "2", "3"]
    assert lines[0].endswith("alice  hello")
    assert lines[2].endswith(r"a\nb \x1b[31m")


def test_send_stores_standard_input_unchanged(running: Shell) -> None:
    command = [sys.executable, "-m", "trilogue.cluster", "send", "piped", "-", "--timeout", "5m"]
    subprocess.run(command, env=running.environment, input=b"\xff\x00two\r\nlines\n", check=True, timeout=DEADLINE_S)
    assert running("tail", "piped").stdout.endswith(r"  \xff\x00two\r\nlines\n" + "\n")


def test_a_second_export_adds_only_the_new_messages(running: Shell, tmp_path: Path) -> None:
    """DuckDB can read the export, and `verify --export` notices a missing file."""
    import duckdb

    place = str(tmp_path / "export")
    running("send", "exported", "first", "--sender", "alice")
    running("export", "--to", place, "--session", "exported")
    running("send", "exported", "second", "--sender", "bob")
    assert "1 message of 1 session in 1 new file" in running("export", "--to", place, "--session", "exported").stdout
    assert "nothing new: the export has 2 rows" in running("export", "--to", place, "--session", "exported").stdout
    rows = duckdb.sql(f"select seq, sender, body from read_parquet('{place}/**/*.parquet') order by seq").fetchall()
    assert rows == [(1, "alice", b"first"), (2, "bob", b"second")]
    report = json.loads(running("verify", "--export", place, "--json").stdout)
    assert (report["ok"], report["messages"], report["problems"]) == (True, 2, [])
    next((tmp_path / "export").glob("partition=*/[!_]*.parquet")).unlink()
    assert "missing: partition=" in running("verify", "--export", place, code=1).stdout
    running("export", "--to", place, "--all", "--partition", "0", code=2)
    running("export", "--to", "nothing://there", code=2)
    running("verify", "--export", str(tmp_path / "none"), code=2)


def test_tail_honours_the_after_and_limit_options(running: Shell) -> None:
    running.fill("tailed", 4)
    after = running("tail", "tailed", "--after", "1", "--limit", "2", "--json").stdout.splitlines()
    assert [(json.loads(line)["seq"], json.loads(line)["text"]) for line in after] == [(2, "text 2"), (3, "text 3")]
    newest = running("tail", "tailed", "--limit", "1").stdout.splitlines()
    assert [line.split()[0] for line in newest] == ["4"]
    assert running("tail", "nobody-was-here").stdout == ""


def test_tail_follow_prints_new_messages(running: Shell) -> None:
    """It prints the existing messages, then the new ones, each once."""
    running("send", "followed", "first")
    command = [sys.executable, "-m", "trilogue.cluster", "tail", "followed", "--after", "0", "--follow", "--limit", "3"]
    with subprocess.Popen(command, env=running.environment, stdout=subprocess.PIPE, text=True) as watching:
        assert watching.stdout is not None
        assert watching.stdout.readline().rstrip().endswith("first")
        running("send", "followed", "second")
        running("send", "followed", "third")
        assert [line.rstrip().rpartition(" ")[2] for line in watching.stdout] == ["second", "third"]
        assert watching.wait(DEADLINE_S) == 0


def test_readers_of_a_trimmed_session_start_at_the_first_available_seq(running: Shell) -> None:
    """A reader is always notified of a gap."""
    running.fill("trimmed", 5)
    beyond = running("trim", "trimmed", "--before", "7", code=2).stderr
    assert "before=7: session 'trimmed' has 5 messages, so 1 to 6" in beyond
    assert running("trim", "trimmed", "--before", "1").stdout == "trimmed begins with message 1: nothing is gone\n"
    gone = "trimmed begins with message 4 now: messages 1 to 3 are gone\n"
    assert running("trim", "trimmed", "--before", "4").stdout == gone
    again = json.loads(running("trim", "trimmed", "--before", "2", "--json").stdout)
    assert again == {"session": "trimmed", "before": 2, "first_available": 4}
    shown = running("tail", "trimmed")
    assert [line.split()[0] for line in shown.stdout.splitlines()] == ["4", "5"]
    assert shown.stderr == f"trilogue: {gone}"
    assert running("tail", "trimmed", "--limit", "2").stderr == "", "all requested messages exist"
    below = running("tail", "trimmed", "--after", "2", code=1)
    assert "message 3 is gone from session 'trimmed': read on with after=3" in below.stderr
    assert running("tail", "trimmed", "--after", "3", "--json").stdout.count("\n") == 2
    running("trim", "trimmed", "--before", "6")
    empty = running("tail", "trimmed")
    assert (empty.stdout, "messages 1 to 5 are gone" in empty.stderr) == ("", True)
    assert running("send", "trimmed", "text 6").stdout == "trimmed 6: stored on 3 stores\n"
    assert json.loads(running("verify", "--json").stdout)["ok"]


def test_tail_follow_of_a_fully_trimmed_session_prints_new_messages(running: Shell) -> None:
    running("send", "emptied", "first")
    running("trim", "emptied", "--before", "2")
    command = [sys.executable, "-m", "trilogue.cluster", "tail", "emptied", "--follow", "--limit", "1"]
    with subprocess.Popen(
        command, env=running.environment, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True
    ) as watching:
        assert watching.stderr is not None
        assert "message 1 is gone" in watching.stderr.readline()
        running("send", "emptied", "second")
        assert watching.communicate(timeout=DEADLINE_S)[0].rstrip().endswith("second")
        assert watching.returncode == 0


def test_status_and_verify_print_text_and_json(running: Shell) -> None:
    shown = running("status", "--details").stdout
    assert "a crashed process loses nothing; a lost disk or machine can lose messages" in shown
    assert str(running.data / "store-2") in shown
    status = json.loads(running("status", "--json").stdout)
    assert [one["state"] for one in status["partitions"]] == ["open", "open"]
    assert "deletes messages older than 30d and the oldest of more than 50GiB in a partition" in shown
    assert status["retention"] == {"keep_s": 30 * 86_400, "keep_bytes": 50 << 30}
    assert all(0 <= one["floor"] < one["committed"] for one in status["partitions"])
    assert f"spare SessionActors: {status['spare_sessions'][0]}" in shown
    assert Path(status["logs"]).is_dir()
    report = json.loads(running("verify", "--json").stdout)
    assert report["ok"]
    assert report["problems"] == []
    assert "verified: nothing damaged" in running("verify").stdout


def what_stays(status: dict[str, Any]) -> dict[str, Any]:
    """Return the status without the fields that change continuously."""
    parts = {
        "partitions": ("partition", "state", "actor", "epoch", "failovers", "stores", "spares", "address"),
        "stores": ("name", "state", "address", "directory"),
    }
    return {key: value for key, value in status.items() if key != "actors"} | {
        name: [{key: one[key] for key in keys} for one in status[name]] for name, keys in parts.items()
    }


def seen_from(running: Shell, address: str) -> dict[str, Any]:
    """Return the status as seen by a caller that has only this address and the token."""
    token = (running.data / "token").read_text().strip()
    return what_stays(asyncio.run(gather(LocatedSystem([address], token, None))))


def test_every_actor_address_reports_the_same_status(running: Shell) -> None:
    """This includes the address of a store that missed a failover."""

    def here() -> dict[str, Any]:
        return what_stays(asyncio.run(gather(locate(None, running.data))))

    def is_the_same(address: str) -> bool:
        return seen_from(running, address) == here()

    for address in running.run_file["addresses"]:
        eventually(lambda at=address: is_the_same(at), DEADLINE_S, lambda at=address: f"{seen_from(running, at)}\n{here()}")
    away, before = running.run_file["actors"]["store-1"], here()["partitions"][0]
    pid = running.run_file["processes"]["store-1"]
    os.kill(pid, signal.SIGSTOP)
    try:
        os.kill(running.run_file["processes"][before["actor"]], signal.SIGKILL)
        eventually(
            lambda: here()["partitions"][0]["epoch"] > before["epoch"], DEADLINE_S, "another SessionActor serves the partition"
        )
        eventually(lambda: here()["partitions"][0]["state"] == "open", DEADLINE_S, "it is open")
    finally:
        os.kill(pid, signal.SIGCONT)
    found = seen_from(running, away)["partitions"][0]
    assert (found["actor"], found["state"]) == (here()["partitions"][0]["actor"], "open")
    eventually(lambda: not here()["missing"] and is_the_same(away), DEADLINE_S, "no actor is missing, and the statuses agree")


@pytest.mark.long
def test_the_json_option_makes_each_command_print_one_object(running: Shell, tmp_path: Path) -> None:
    """A refused command prints nothing to standard output."""
    data = ("--data", str(running.data))
    export, copy = str(tmp_path / "export"), str(tmp_path / "copy")
    fine = {
        "up": (), "status": (), "nodes": (), "send": ("scripted", "text"), "tail": ("scripted",),
        "trim": ("scripted", "--before", "1"), "export": ("--to", export), "verify --export": (export,),
        "backup": ("--to", copy), "verify": (),
        "tokens new": ("ann", "--watch", "--to", str(tmp_path / "ann")),
    }  # fmt: skip
    for command, arguments in fine.items():
        check_json(command, json.loads(running(*command.split(), *arguments, *data, "--json").stdout))
    check_json("verify (stopped)", json.loads(running("verify", "--data", copy, "--json").stdout))
    check_json("down", json.loads(running("down", "--data", copy, "--json").stdout))
    machine = running.run_file["addresses"][0].rpartition(":")[0]
    wrong = tmp_path / "token"
    wrong.write_text("wrong")
    refused = {
        "up": ("--partitions", "3"), "drain": (machine,),
        "backup": ("--to", str(tmp_path)), "rescue": ("--lost", "store-1"),
    }  # fmt: skip
    for command, arguments in refused.items():
        assert running(command, *arguments, *data, "--json", code=1).stdout == "", command
    address = ("--address", running.run_file["addresses"][0])
    for command, arguments in {"down": (), "status": (), "nodes": (), "send": ("scripted", "text"), "verify": ()}.items():
        printed = running(command, *arguments, *address, "--json", code=1, TRILOGUE_TOKEN_FILE=str(wrong))
        assert (printed.stdout, "token" in printed.stderr) == ("", True), command


def test_a_second_up_reports_that_the_system_is_already_running(running: Shell) -> None:
    """It also refuses settings that cannot change while the system runs."""
    before = running.run_file
    assert "is already running" in running("up", "--data", str(running.data)).stdout
    assert running.run_file == before
    refused = running("up", "--data", str(running.data), "--partitions", "3", code=1)
    assert "can only grow by a whole factor: choose 2 or 4, not 3" in refused.stderr
    assert (
        f"`trilogue down --data {running.data}` first"
        in running("up", "--data", str(running.data), "--listen", "127.0.0.1:9", code=1).stderr
    )


def test_the_run_file_lists_all_actors_and_contains_no_secret(running: Shell) -> None:
    found = running.run_file
    names = [*(f"store-{k}" for k in (1, 2, 3, 4)), *(f"session-{k}" for k in (0, 1, 2)), "supervisor"]
    assert list(found["actors"]) == names
    assert list(found["actors"].values()) == found["addresses"]
    assert set(found["processes"]) == set(names)
    assert all(alive(pid) for pid in found["processes"].values())
    assert Path(found["token_file"]).read_text().strip() not in json.dumps(found)
    assert found["ray_address"].startswith("127.0.0.1:")


def test_the_ray_cluster_that_up_starts_runs_no_dashboard_monitor_or_client_server(running: Shell) -> None:
    logs = {path.name for path in Path(running.run_file["ray"]["temp_dir"], "session_latest", "logs").iterdir()}
    assert {"raylet.out", "dashboard_agent.log", "runtime_env_agent.log"} <= logs
    assert not logs & {"dashboard.log", "monitor.log", "log_monitor.log", "ray_client_server.err"}


def test_a_wrong_token_and_a_missing_token_give_different_errors(running: Shell, tmp_path: Path) -> None:
    wrong = tmp_path / "token"
    wrong.write_text("wrong")
    address = running.run_file["addresses"][0]
    refused = running("status", "--address", address, code=1, TRILOGUE_TOKEN_FILE=str(wrong))
    assert "the token is wrong" in refused.stderr
    unknown = running("status", "--address", "127.0.0.1:1", code=1)
    assert "TRILOGUE_TOKEN_FILE" in unknown.stderr


@pytest.mark.parametrize(
    ("arguments", "named", "code"),
    [
        (("send", "", "text"), "empty", 2),
        (("send", "x" * 256, "text"), "255 at most", 2),
        (("send", "room", "text", "--sender", "a\nb"), "control character", 2),
        (("tail", "room", "--after", "-1"), "after", 2),
        (("trim", "room", "--before", "0"), "--before 0: must be between 1", 2),
        (("send", "room", "text", "--outbox", "/proc/nowhere/box.db"), "cannot open", 1),
    ],
)
def test_bad_input_gives_a_one_line_error_that_names_the_cause(
    running: Shell, arguments: tuple[str, ...], named: str, code: int
) -> None:
    printed = running(*arguments, code=code).stderr
    assert named in printed
    assert len(printed.splitlines()) == 1


def test_sending_to_paused_stores_reports_an_unknown_outcome_and_its_cause(running: Shell, tmp_path: Path) -> None:
    """A timeout reports an unknown outcome. The next send delivers the outbox's message, exactly once."""
    outbox = str(tmp_path / "alice.db")
    pids = [running.run_file["processes"][name] for name in ("store-2", "store-4")]  # one more store than there are spares
    for pid in pids:
        os.kill(pid, signal.SIGSTOP)
    try:
        late = running("send", "honest", "one", "--sender", "alice", "--outbox", outbox, "--timeout", "1", code=1)
    finally:
        for pid in pids:
            os.kill(pid, signal.SIGCONT)
    assert "may have been stored" in late.stderr
    assert "does not respond" in late.stderr
    assert f"it is kept in {outbox}" in late.stderr
    running("send", "honest", "two", "--sender", "alice", "--outbox", outbox)
    lines = running("tail", "honest", "--json").stdout.splitlines()
    assert [json.loads(line)["text"] for line in lines] == ["one", "two"]


@pytest.mark.guarantee("G2")
@pytest.mark.long
def test_a_new_system_can_be_started_from_the_backup_of_a_running_system(running: Shell, tmp_path: Path) -> None:
    """Messages sent during the backup may be missing. All earlier ones are present, and seqs continue after them."""
    running.fill("kept", 3)
    copy = ("--data", str(tmp_path / "copy"))
    backup = str(tmp_path / "backup")
    assert "`trilogue restore " in running("backup", "--to", backup).stdout
    running("send", "kept", "later")
    assert "this system's data" in running("backup", "--to", str(running.data), code=1).stderr
    assert f"run `trilogue restore {backup} --data DIR`" in running("up", "--data", backup, "--allow-tmpfs", code=1).stderr
    assert json.loads(running("verify", "--data", backup, "--json").stdout)["ok"]
    running("restore", backup, *copy)
    running("up", *copy, "--allow-tmpfs")
    try:
        lines = running("tail", "kept", *copy, "--json").stdout.splitlines()
        assert [json.loads(line)["text"] for line in lines] == ["text 1", "text 2", "text 3"]
        assert running("send", "kept", "another", *copy).stdout == "kept 4: stored on 3 stores\n"
        running("verify", *copy)
    finally:
        running("down", *copy)
        running("up", "--data", str(running.data))  # Make the original system the default again.


@pytest.mark.long
def test_acked_messages_survive_kill_9_of_every_process(running: Shell) -> None:
    """The raylet and the GCS are killed too."""
    for number in range(1, 4):
        running("send", "survivor", f"text {number}", "--sender", "alice")
    addresses = running.run_file["addresses"]
    victims = running.ray_processes()
    assert len(victims) > len(addresses)
    for pid in victims:
        os.kill(pid, signal.SIGKILL)
    down = running("status", code=1)
    assert "trilogue up --data" in down.stderr
    assert "trilogue up --data" in running("send", "survivor", "lost?", "--timeout", "1", code=1).stderr

    again = running("up", "--data", str(running.data), "--allow-tmpfs")
    assert "trilogue is up" in again.stdout
    assert "cleaning up after a system that died" in again.stderr
    assert running.run_file["addresses"] == addresses
    kept = json.loads(running("status", "--json").stdout)["retention"]
    assert kept == {"keep_s": 30 * 86_400, "keep_bytes": 50 << 30}, "as set by the previous start"
    lines = running("tail", "survivor", "--json").stdout.splitlines()
    assert [(json.loads(line)["seq"], json.loads(line)["text"]) for line in lines] == [(k, f"text {k}") for k in (1, 2, 3)]
    assert "survivor 4" in running("send", "survivor", "text 4").stdout
    assert json.loads(running("verify", "--json").stdout)["ok"]


def test_a_store_restores_a_damaged_frame_from_another_store(running: Shell) -> None:
    """In the meantime, `verify` reports the damage and the other stores serve the frame."""
    body = "a body that is easy to find"
    running("send", "damaged", body)
    partition = partition_of("damaged", 2)
    store = json.loads(running("status", "--json").stdout)["partitions"][partition]["stores"][-1]
    journal = next(path for path in (running.data / store).glob("journal-*") if body.encode() in path.read_bytes())
    with journal.open("r+b") as file:
        file.seek(journal.read_bytes().index(body.encode()))
        file.write(b"A")
    report = asyncio.run(verify(locate(None, running.data), Quiet()))
    if report["problems"]:  # Otherwise the scrubber has already restored the frame.
        assert [problem["kind"] for problem in report["problems"]] == ["damaged"]
        assert report["problems"][0]["where"].startswith(f"{store} partition ")
    assert json.loads(running("tail", "damaged", "--json").stdout)["text"] == body
    eventually(lambda: body.encode() in journal.read_bytes(), DEADLINE_S, "the frame was restored")
    assert json.loads(running("verify", "--json").stdout)["ok"]
    store_status = next(one for one in json.loads(running("status", "--json").stdout)["stores"] if one["name"] == store)
    assert store_status["state"] == "open"


class Quiet:
    """Progress bars that display nothing."""

    def advance(self, part: str, done: int, total: int) -> None:
        pass


def test_running_up_with_new_settings_changes_the_running_system(running: Shell) -> None:
    """The new settings survive a restart of the Supervisor."""
    changed = running("up", "--data", str(running.data), "--stores", "5", "--min-copies", "2", "--keep-for", "7d").stdout
    assert "is already running: 5 stores" in changed
    assert "--keep-for 7d (before: --keep-for 30d)" in changed
    assert "changed" not in running("up", "--data", str(running.data), "--stores", "5").stdout
    for copies in (4, 3):
        assert f"--copies {copies} (before: " in running("up", "--data", str(running.data), "--copies", str(copies)).stdout
        running("send", "changed", "text")
        assert {len(one["stores"]) for one in json.loads(running("status", "--json").stdout)["partitions"]} == {copies}
    os.kill(running.run_file["processes"]["supervisor"], signal.SIGKILL)

    def still() -> bool:
        status = asyncio.run(gather(locate(None, running.data)))
        supervisor = status["actors"].get("supervisor", {})
        watched = [name for name, state in supervisor.get("watched", {}).items() if state == "connected"]
        return "store-5" in watched and supervisor["min_copies"] == 2 and status["retention"]["keep_s"] == 7 * 86_400

    eventually(still, DEADLINE_S, "Ray has restarted the Supervisor, which has the changed settings")
    machine = json.loads(running("nodes", "--json").stdout)["machines"]
    assert [one["state"] for one in machine] == ["in use"]
    assert "each message needs 2: add a machine" in running("drain", machine[0]["machine"], code=1).stderr


def test_up_changes_only_the_retention_rules_that_it_names(running: Shell) -> None:
    def patterns() -> list[str]:
        return [rule["pattern"] for rule in json.loads(running("status", "--json").stdout)["retention"].get("rules", ())]

    up = "up", "--data", str(running.data)
    running(*up, "--keep", "invoice-*=1y", "--keep-for", "7d")
    assert "kept     --keep 'invoice-*=365d'" in running(*up, "--keep", "typing-*=1h").stdout
    assert "remove each rule by name" in running(*up, "--keep", "none", code=2).stderr
    assert "no rule has the pattern 'typng-*'" in running(*up, "--keep", "typng-*=none", code=2).stderr
    assert patterns() == ["invoice-*", "typing-*"]
    running(*up, "--keep", "invoice-*=none", "--keep", "typing-*=none")
    assert patterns() == []


def test_down_stops_every_process_and_keeps_the_data(running: Shell) -> None:
    """A second `down` finds nothing running and exits with code 0."""
    temp_dir = Path(running.run_file["ray"]["temp_dir"])
    processes = running.ray_processes()
    assert processes
    assert f"the data is kept in {running.data}" in running("down").stdout
    assert [pid for pid in processes if alive(pid)] == []
    assert not temp_dir.exists()
    assert not (running.data / "run.json").exists()
    assert (running.data / "store-1" / "store.json").exists()
    assert running("down").stdout == "nothing was running\n"
    assert "start it with `trilogue up" in running("status", "--data", str(running.data), code=1).stderr
    assert "verified: nothing damaged" in running("verify", "--data", str(running.data)).stdout
    assert "start it with `trilogue up" in running("verify", "--data", str(running.data.parent / "nothing"), code=1).stderr


def test_a_port_in_use_is_detected_before_anything_is_started(shell: Shell, tmp_path: Path) -> None:
    with socket.create_server(("127.0.0.1", 0)) as taken:
        listen = f"127.0.0.1:{taken.getsockname()[1]}"
        printed = shell("up", "--data", str(tmp_path / "data"), "--listen", listen, "--allow-tmpfs", code=1).stderr
    assert "is taken" in printed
    assert len(printed.splitlines()) == 1


def test_an_unreachable_ray_address_is_reported(shell: Shell, tmp_path: Path) -> None:
    printed = shell("up", "--data", str(tmp_path / "d"), "--ray-address", "127.0.0.1:9", "--allow-tmpfs", code=1).stderr
    assert "no Ray at 127.0.0.1:9" in printed
