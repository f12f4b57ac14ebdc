"""Which system and which data a command gets when a user has several projects."""

import asyncio
import contextlib
import itertools
import os
from collections.abc import Iterator
from pathlib import Path

import pytest

from trilogue.actors.protocol.errors import DirectoryInUse, Unavailable
from trilogue.cli.operations.project_records import claiming_data, data_of_this_project, recorded, yield_to_up
from trilogue.client.connection import discovery
from trilogue.client.connection.projects import all_projects, run_file
from trilogue.cluster.config.settings import open_data, settings_of
from trilogue.cluster.files import RayRun, RunFile, data_home, remove_run_files
from trilogue.cluster.running.locate import locate

clock = itertools.count(1_000_000)


@pytest.fixture(autouse=True)
def home(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ("XDG_STATE_HOME", "XDG_DATA_HOME"):
        monkeypatch.setenv(name, str(tmp_path / name))
    for name in ("TRILOGUE_ADDRESS", "TRILOGUE_TOKEN_FILE", "RAY_ADDRESS"):
        monkeypatch.delenv(name, raising=False)
    for name in ("a/inner", "b", "c"):
        (tmp_path / name).mkdir(parents=True)
    monkeypatch.chdir(tmp_path)


def started(name: str, data: Path, by: str) -> RunFile:
    run = RunFile(name, str(data), str(data / "token"), by, RayRun(""), actors={"store-1": f"{name}:1"})
    run.write(data / "run.json")
    (data / "token").write_text(name)
    return run


@contextlib.contextmanager
def dev(name: str, data: Path | None = None, *, is_killed: bool = False) -> Iterator[None]:
    project = Path(name).resolve()
    run = started(name, data or project / "data", "launch")
    with recorded(project, Path(run.data)):
        [record] = [one.record for one in all_projects() if one.directory == project]
        os.utime(record, (next(clock),) * 2)
        yield
    if not is_killed:
        remove_run_files(run)


def up(data: str, folder: str = ".") -> str:
    run = started("up", Path(data).resolve(), "up")
    run.write(run_file())
    os.utime(run_file(), (next(clock),) * 2)
    with contextlib.chdir(folder):
        return yield_to_up(Path(run.data))


def reached(folder: str, address: str | None = None) -> str | None:
    """Return the name of the system that both commands and clients find."""
    by_command = by_client = None
    with contextlib.chdir(folder):
        with contextlib.suppress(Unavailable):
            by_command = locate(address, None).token
        with contextlib.suppress(Unavailable):
            by_client = asyncio.run(discovery.find(address, None)).token
    assert by_command == by_client
    return by_command


@pytest.mark.parametrize("order", ["".join(one) for one in itertools.permutations("abc")])
def test_projects_keep_their_systems_in_any_order_of_stopping(order: str) -> None:
    up("production")
    with contextlib.ExitStack() as stack:
        running = {name: stack.enter_context(contextlib.ExitStack()) for name in "abc"}
        for name, own in running.items():
            own.enter_context(dev(name))
        for stopped in order:
            assert [reached(name) for name in running] == [*running]
            assert reached(".") == max(running)
            running.pop(stopped).close()
    assert reached(".") == reached("a") == "up"


def test_a_project_never_reaches_the_system_of_another() -> None:
    with dev("a"):
        assert reached("a/inner") == "a"
    with dev("b", data_home()):
        assert reached("a") is None
    up(str(data_home()), "b")
    assert (reached("a"), reached("b"), reached(".")) == (None, "up", "up")


def test_a_killed_dev_stays_the_default_only_in_its_project_and_until_up_runs_there() -> None:
    up("production")
    with dev("a", is_killed=True):
        pass
    assert (reached("a"), reached(".")) == ("a", "up")
    assert up("production", "a") == ""
    assert reached("a") == "up"


def test_up_beside_dev_warns_and_an_address_finds_the_token_of_either() -> None:
    with dev("a"):
        assert "reach `trilogue dev`" in up("production", "a")
        assert (reached("a"), reached(".")) == ("a", "up")
        assert (reached("a", "up:1"), reached(".", "a:1")) == ("up", "a")


def claim(name: str) -> tuple[Path, str]:
    said: list[str] = []
    with claiming_data(Path(name).resolve(), said.append) as data:
        pass
    return data, "\n".join(said)


def test_the_first_project_keeps_the_default_data_and_others_learn_where_it_is() -> None:
    data_home().mkdir(parents=True)
    open_data(settings_of())
    data, said = claim("a")
    assert data == data_home()
    assert "continues with the data" in said
    own, said = claim("b")
    assert f"--data {data}" in said
    assert (claim("a"), claim("b")[0]) == ((data, ""), own)
    for folder, expected in (("a/inner", None), ("b", own), (".", None)):
        with contextlib.chdir(folder):
            assert data_of_this_project() == expected
    os.rename("b", "moved")
    new, said = claim("moved")
    assert len({data, own, new}) == 3
    assert f"--data {own}" in said


def test_a_start_that_fails_claims_nothing() -> None:
    with pytest.raises(DirectoryInUse), claiming_data(Path("a").resolve(), print):
        raise DirectoryInUse("in use")
    assert claim("b") == (data_home(), "")
