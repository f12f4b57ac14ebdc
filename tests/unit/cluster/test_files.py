"""Run files, and locating the system through them."""

import os
import signal
import stat
import subprocess
import sys
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace

import psutil
import pytest

from trilogue.actors.protocol.errors import (
    DirectoryUnusable,
    InvalidSettings,
    LaunchError,
    NewerFormat,
    NotAuthorized,
    SettingsDiffer,
    Unavailable,
)
from trilogue.cli.operations import up_down
from trilogue.cli.operations.up_down import check_same
from trilogue.client.connection.discovery import run_file as user_run_file
from trilogue.cluster.config.settings import open_data, settings_of
from trilogue.cluster.files import (
    Places,
    RayRun,
    RunFile,
    find_run_file,
    read_run_file,
    remove_run_files,
    writable_user_run_file,
    write_record,
    write_whole,
)
from trilogue.cluster.on_ray import head as ray_head
from trilogue.cluster.on_ray import startup as starting
from trilogue.cluster.on_ray.head import alive, boot_mark, end_session, members
from trilogue.cluster.running.locate import locate

ADDRESS = "127.0.0.1:4321"


@pytest.fixture(autouse=True)
def _private_home(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ("XDG_STATE_HOME", "XDG_DATA_HOME"):
        monkeypatch.setenv(name, str(tmp_path / name))
    for name in ("TRILOGUE_ADDRESS", "TRILOGUE_TOKEN_FILE"):
        monkeypatch.delenv(name, raising=False)


def run_file(data: Path, cluster: str = "c") -> RunFile:
    (data).mkdir(exist_ok=True)
    (data / "token").write_text("secret\n")
    ray = RayRun("127.0.0.1:6400", "/tmp/trilogue-x", 12, "boot", "", {"raylet-13": 13})
    return RunFile(cluster, str(data), str(data / "token"), "up", ray, "/logs", {"store-1": ADDRESS}, {"store-1": 99})


def test_run_file_round_trips_and_is_readable_only_by_its_owner(tmp_path: Path) -> None:
    run = run_file(tmp_path / "data")
    path = tmp_path / "run.json"
    run.write(path)
    assert read_run_file(path) == run
    assert stat.S_IMODE(path.stat().st_mode) == 0o600
    assert "secret" not in path.read_text()


def test_newer_or_damaged_run_file_is_an_error(tmp_path: Path) -> None:
    path = tmp_path / "run.json"
    path.write_text('{"format": 2}')
    with pytest.raises(NewerFormat):
        read_run_file(path)
    path.write_text('{"format": 1, "cluster": "c"}')
    with pytest.raises(Unavailable, match="damaged"):
        read_run_file(path)
    path.write_text("no json")
    with pytest.raises(Unavailable, match=r"damaged: remove it"):
        read_run_file(path)


def test_damaged_user_run_file_does_not_prevent_stopping_a_system(tmp_path: Path) -> None:
    one = run_file(tmp_path / "one", "one")
    one.write(tmp_path / "one" / "run.json")
    one.write(user_run_file())
    user_run_file().write_text("no json")
    remove_run_files(one)
    assert not (tmp_path / "one" / "run.json").exists()


@pytest.mark.parametrize(
    ("listen", "ray_address", "is_it"),
    [
        (None, None, True),
        ("127.0.0.1:0", None, True),
        ("127.0.0.1:4321", None, True),
        ("127.0.0.1", "127.0.0.1:6400", True),
        ("127.0.0.1:4243", None, False),
        ("0.0.0.0:0", None, False),
        ("0.0.0.0", None, False),
        (None, "127.0.0.1:6401", False),
    ],
)
def test_running_system_is_accepted_only_if_it_has_the_requested_settings(
    tmp_path: Path, listen: str | None, ray_address: str | None, is_it: bool
) -> None:
    run, settings = run_file(tmp_path / "data"), settings_of(data=tmp_path / "data", listen=listen)
    open_data(settings)
    if is_it:
        check_same(settings, run, ray_address)
        return
    with pytest.raises(SettingsDiffer, match="already"):
        check_same(settings, run, ray_address)


def test_a_wildcard_listen_option_matches_a_running_system_that_listens_on_a_network_address(tmp_path: Path) -> None:
    run = replace(run_file(tmp_path / "data"), actors={"store-1": "10.1.2.3:4321"})
    open_data(settings_of(data=tmp_path / "data"))
    check_same(settings_of(data=tmp_path / "data", listen="0.0.0.0:4321"), run, None)
    with pytest.raises(SettingsDiffer):
        check_same(settings_of(data=tmp_path / "data", listen="127.0.0.1:4321"), run, None)


def test_the_listen_option_matches_the_port_of_a_running_system_even_while_its_first_store_is_down(tmp_path: Path) -> None:
    run = replace(run_file(tmp_path / "data"), actors={"store-2": "10.1.2.4:4322"})
    record, _ = open_data(settings_of(data=tmp_path / "data"))
    places = Places({"store-1": "10.1.2.3", "store-2": "10.1.2.4"}, {"store-1": 4321, "store-2": 4322})
    write_record(tmp_path / "data", record._replace(places=places))
    check_same(settings_of(data=tmp_path / "data", listen="0.0.0.0:4321"), run, None)
    with pytest.raises(SettingsDiffer):
        check_same(settings_of(data=tmp_path / "data", listen="0.0.0.0:4322"), run, None)


def test_removing_run_files_leaves_those_of_other_systems(tmp_path: Path) -> None:
    one, other = run_file(tmp_path / "one", "one"), run_file(tmp_path / "other", "other")
    one.write(tmp_path / "one" / "run.json")
    other.write(user_run_file())
    remove_run_files(one)
    assert not (tmp_path / "one" / "run.json").exists()
    assert read_run_file(user_run_file()) == other
    remove_run_files(other)
    assert find_run_file(None) is None


def test_explicit_address_or_data_directory_takes_precedence(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    one, other = run_file(tmp_path / "one", "one"), run_file(tmp_path / "other", "other")
    one.write(tmp_path / "one" / "run.json")
    other.write(user_run_file())
    monkeypatch.setenv("TRILOGUE_ADDRESS", "127.0.0.1:1")
    monkeypatch.setenv("TRILOGUE_TOKEN_FILE", one.token_file)
    assert locate("127.0.0.1:2", None).addresses == ["127.0.0.1:2"]
    assert locate(None, tmp_path / "one").run == one
    assert locate(None, None).addresses == ["127.0.0.1:1"]
    monkeypatch.delenv("TRILOGUE_ADDRESS")
    assert locate(None, None).run == other


def test_system_launched_by_a_program_on_the_default_data_directory_is_found(tmp_path: Path) -> None:
    data = tmp_path / "XDG_DATA_HOME" / "trilogue"
    data.parent.mkdir()
    run = run_file(data)
    run.write(data / "run.json")
    assert locate(None, None).run == run


def test_error_explains_how_to_start_a_system_when_none_is_running(tmp_path: Path) -> None:
    with pytest.raises(Unavailable, match="start it with `trilogue up`"):
        locate(None, None)
    with pytest.raises(Unavailable, match="trilogue up --data"):
        locate(None, tmp_path)


def test_address_needs_a_token_unless_the_run_file_lists_it(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    with pytest.raises(NotAuthorized, match="TRILOGUE_TOKEN_FILE"):
        locate(ADDRESS, None)
    run_file(tmp_path / "data").write(user_run_file())
    assert locate(ADDRESS, None).token == "secret"
    monkeypatch.setenv("TRILOGUE_TOKEN_FILE", str(tmp_path / "nowhere"))
    with pytest.raises(NotAuthorized, match="nowhere cannot be read"):
        locate(ADDRESS, None)


def test_failed_write_keeps_the_old_content_and_leaves_no_temporary_file(tmp_path: Path) -> None:
    path = tmp_path / "file"
    write_whole(path, b"old")
    with pytest.raises(DirectoryUnusable):
        write_whole(tmp_path / "absent" / "file", b"new")
    write_whole(path, b"new")
    assert path.read_bytes() == b"new"
    assert [entry.name for entry in tmp_path.iterdir()] == ["file"]


def test_stale_unix_session_id_in_the_run_file_matches_no_process() -> None:
    """The id may come from an earlier boot, or belong to another program."""
    own = os.getsid(0)
    assert members(RayRun("", "/tmp/trilogue-1", own, "another boot")) == []
    assert members(RayRun("", "/tmp/trilogue-1", own, boot_mark())) == [] or not os.path.exists(f"/proc/{own}")
    assert members(RayRun("", "", 0, boot_mark())) == []
    assert members(RayRun("", "", 1, boot_mark())) == []


def test_ray_head_is_found_while_ray_start_is_still_running() -> None:
    """The session leader is still alive, and is recognized by the temporary directory in its command line."""
    command = [sys.executable, "-c", "import sys; sys.stdin.read()", "--temp-dir=/tmp/trilogue-1a2b3c4d"]
    with subprocess.Popen(command, stdin=subprocess.PIPE, start_new_session=True) as leader:
        while not Path(f"/proc/{leader.pid}/cmdline").read_bytes():  # The command line is briefly empty after exec.
            assert leader.poll() is None
        head = RayRun("", "/tmp/trilogue-1a2b3c4d", leader.pid, boot_mark())
        assert [one.pid for one in members(head)] == [leader.pid]
        assert members(replace(head, temp_dir="/tmp/trilogue-00000000")) == []
        assert end_session(head) == 1
        assert not alive(leader.pid)


def test_ray_starts_only_after_the_run_file_is_written(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """If the run file cannot be written, or this process exits first, Ray never runs."""
    ray_start = tmp_path / "ray-start"
    ray_start.write_text(f"#!/bin/sh\ntouch {tmp_path}/started\n")
    ray_start.chmod(0o755)
    monkeypatch.setattr(ray_head.sys, "executable", str(ray_start))
    noted: list[RayRun] = []

    def note(ray_run: RayRun) -> None:
        assert not (tmp_path / "started").exists()
        assert [one.pid for one in members(ray_run)] == [ray_run.session_id]
        noted.append(ray_run)
        if len(noted) == 1:
            raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt):
        ray_head.start_head(tmp_path, note, 60)
    assert not members(noted[0])
    assert not (tmp_path / "started").exists()
    assert not Path(noted[0].temp_dir).exists()
    ray_head.start_head(tmp_path, note, 60)
    assert (tmp_path / "started").exists()
    Path(noted[1].temp_dir).rmdir()


@pytest.mark.parametrize("home", [None, "", "relative", "/proc"])
def test_user_without_a_writable_home_finds_the_system_by_its_data_directory(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, home: str | None
) -> None:
    """This happens in a container with an unknown uid, under `env -i`, or in a service."""
    monkeypatch.setenv("XDG_STATE_HOME", "relative/is/ignored")
    monkeypatch.delenv("XDG_DATA_HOME")
    monkeypatch.chdir(tmp_path)
    if home is None:
        monkeypatch.setattr(os.path, "expanduser", lambda path: path)
    else:
        monkeypatch.setenv("HOME", home)
    if home != "":  # An empty HOME means the root directory, which the test may be able to write.
        assert writable_user_run_file() is None
    known = run_file(tmp_path / "data")
    known.write(tmp_path / "data" / "run.json")
    assert locate(None, tmp_path / "data").run == known
    remove_run_files(known)
    assert not (tmp_path / "data" / "run.json").exists()
    assert not (tmp_path / "relative").exists()
    if home is None:
        with pytest.raises(InvalidSettings, match="--data DIR"):
            locate(None, None)


@pytest.mark.parametrize("error", [KeyboardInterrupt(), LaunchError("partition 0 does not open")])
def test_failed_start_removes_its_run_files_only_after_its_processes_have_exited(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, error: BaseException
) -> None:
    """If `timeout -k` kills an `up` during cleanup, `down` must still find the remaining processes, even without --data."""
    data = tmp_path / "data"
    head = RayRun("127.0.0.1:6400", "/tmp/trilogue-1a2b3c4d", 12, "boot", str(tmp_path / "ray_token"))
    ended: list[RayRun] = []

    def start(_: Path, begun: Callable[[RayRun], object], *__: object) -> RayRun:
        begun(head)
        return head

    def fail(*_: object, **__: object) -> None:
        raise error

    def end(ray_run: RayRun, _: Path) -> int:
        for found in (find_run_file(data), find_run_file(None)):
            assert found is not None
            assert (found.ray, found.started_by, found.actors) == (head, "up", {})
        ended.append(ray_run)
        return 1

    monkeypatch.setattr(up_down, "start_head", start)
    monkeypatch.setattr(up_down, "join", lambda *_: None)
    monkeypatch.setattr(up_down, "end_head", end)
    monkeypatch.setattr(up_down, "start_system", fail)
    with pytest.raises(type(error)):
        up_down.up(settings_of(data=data, allow_tmpfs=True), None, 1, lambda _: None)
    assert ended == [head]
    assert (find_run_file(data), find_run_file(None)) == (None, None)


def test_down_command_with_another_systems_token_stops_nothing(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    ended: list[str] = []
    monkeypatch.setattr(up_down, "end_head", lambda ray, data: ended.append(str(data)) or True)
    known = run_file(tmp_path / "data")
    wrong = tmp_path / "wrong"
    wrong.write_text("another\n")
    monkeypatch.setenv("TRILOGUE_TOKEN_FILE", str(wrong))
    known = replace(known, ray=replace(known.ray, session_id=12))
    known.write(user_run_file())
    with pytest.raises(NotAuthorized, match="nothing was stopped"):
        up_down.down(ADDRESS, None, lambda _: None)
    assert ended == []
    monkeypatch.setenv("TRILOGUE_TOKEN_FILE", known.token_file)
    assert up_down.down(ADDRESS, None, lambda _: None) == known
    assert ended == [known.data]


def test_ray_processes_are_still_found_if_the_leader_of_their_unix_session_is_a_zombie(tmp_path: Path) -> None:
    program = "import subprocess, sys; print(subprocess.Popen(['sleep', '60'], stdout=subprocess.DEVNULL).pid, flush=True)"
    with subprocess.Popen([sys.executable, "-c", program], stdout=subprocess.PIPE, start_new_session=True) as leader:
        assert leader.stdout is not None
        sleeper = int(leader.stdout.readline())
        try:
            os.waitid(os.P_PID, leader.pid, os.WEXITED | os.WNOWAIT)  # The leader has exited, but is not reaped.
            assert [one.pid for one in members(RayRun("", "", leader.pid, boot_mark()))] == [sleeper]
        finally:
            os.kill(sleeper, signal.SIGKILL)


def test_process_that_exits_during_inspection_counts_as_dead(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    class Ended:
        def name(self) -> str:
            raise psutil.NoSuchProcess(1)

    monkeypatch.setattr(starting, "members", lambda *_: [Ended()])
    monkeypatch.setattr(starting, "end_head", lambda *_: 0)
    known = replace(run_file(tmp_path), ray=RayRun("127.0.0.1:1", "", 12, boot_mark()))
    known.write(tmp_path / "run.json")
    assert starting.find_alive(tmp_path) is None
    assert not (tmp_path / "run.json").exists()


@pytest.mark.parametrize(("error", "raised"), [(KeyboardInterrupt(), KeyboardInterrupt), (OSError("full"), LaunchError)])
def test_private_ray_interrupted_during_startup_leaves_no_directory(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, error: BaseException, raised: type[BaseException]
) -> None:
    ended: list[bool] = []

    def init(**_: object) -> None:
        assert (tmp_path / "trilogue-1").is_dir()
        raise error

    (tmp_path / "trilogue-1").mkdir()
    monkeypatch.setattr(ray_head, "short_temp_dir", lambda: tmp_path / "trilogue-1")
    monkeypatch.setenv("RAY_AUTH_MODE", "token")
    monkeypatch.setitem(sys.modules, "ray", SimpleNamespace(init=init, shutdown=lambda: ended.append(True)))
    with pytest.raises(raised):
        ray_head.start_private()
    assert not (tmp_path / "trilogue-1").exists()
    assert ended == [True]
