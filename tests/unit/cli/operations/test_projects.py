"""Which system and which data a command gets when a user has several projects."""

import asyncio
import contextlib
import itertools
import os
import socket
from collections.abc import Callable, Iterator
from pathlib import Path
from unittest import mock

import pytest

from trilogue.actors.protocol.errors import DirectoryInUse, Unavailable, UsageError
from trilogue.cli import main
from trilogue.cli.operations.project_records import (
    claiming_data,
    data_of_this_project,
    default_data_of_up,
    record_up,
    recorded,
    yield_to_up,
)
from trilogue.client.connection import discovery
from trilogue.client.connection.projects import run_file
from trilogue.cluster.config.settings import open_data, settings_of
from trilogue.cluster.files import RayRun, RunFile, data_home, remove_run_files
from trilogue.cluster.running.locate import locate

ports: dict[str, socket.socket] = {}
"""The listener of each running system, by its name."""


@pytest.fixture(autouse=True)
def home(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    for name in ("XDG_STATE_HOME", "XDG_DATA_HOME"):
        monkeypatch.setenv(name, str(tmp_path / name))
    for name in ("TRILOGUE_ADDRESS", "TRILOGUE_TOKEN_FILE", "RAY_ADDRESS"):
        monkeypatch.delenv(name, raising=False)
    for name in ("a/inner", "b", "c"):
        (tmp_path / name).mkdir(parents=True)
    monkeypatch.chdir(tmp_path)
    yield
    while ports:
        ports.popitem()[1].close()


def address_of(name: str) -> str:
    return f"127.0.0.1:{ports[name].getsockname()[1]}"


def started(name: str, data: Path, by: str) -> RunFile:
    if name not in ports:
        ports[name] = socket.create_server(("127.0.0.1", 0))
    run = RunFile(name, str(data), str(data / "token"), by, RayRun(""), actors={"store-1": address_of(name)})
    run.write(data / "run.json")
    (data / "token").write_text(name)
    return run


@contextlib.contextmanager
def dev(name: str, data: Path | None = None, *, is_killed: bool = False) -> Iterator[None]:
    project = Path(name).resolve()
    run = started(name, data or project / "data", "launch")
    with recorded(project, Path(run.data)):
        yield
    ports.pop(name).close()
    if not is_killed:
        remove_run_files(run)


def up(data: str, folder: str = ".", name: str = "up") -> str:
    run = started(name, Path(data).resolve(), "up")
    run.write(run_file())
    record_up(Path(run.data))
    with contextlib.chdir(folder):
        return yield_to_up(Path(run.data))


def reached(folder: str, address: str | None = None) -> str | None:
    """Return the name of the system that both commands and clients find, or their refusal to choose."""

    def outcome(find: Callable[[], str]) -> str | None:
        try:
            return find()
        except Unavailable:
            return None
        except UsageError as error:
            return str(error)

    with contextlib.chdir(folder):
        by_command = outcome(lambda: locate(address, None).token)
        by_client = outcome(lambda: asyncio.run(discovery.find(address, None)).token)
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
            assert all(address_of(name) in str(reached(".")) for name in [*running, "up"])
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
        assert reached("a") == "a"
        assert (reached("a", address_of("up")), reached(".", address_of("a"))) == ("up", "a")


def test_two_running_systems_of_up_are_listed_until_one_has_crashed(tmp_path: Path) -> None:
    up("shop", name="shop")
    up("trial", name="trial")
    assert f"{tmp_path}/shop (at {address_of('shop')}), {tmp_path}/trial (at {address_of('trial')})" in str(reached("."))
    assert reached(".", address_of("shop")) == "shop"
    ports.pop("trial").close()
    assert reached(".") == "shop"


def test_a_client_that_knows_its_system_finds_it_among_several() -> None:
    up("shop", name="shop")
    with dev("a"):
        assert [asyncio.run(discovery.find(None, None, None, name)).token for name in ("shop", "a")] == ["shop", "a"]


def test_two_systems_in_one_process_are_listed(monkeypatch: pytest.MonkeyPatch) -> None:
    systems = [discovery.OwnSystem([f"127.0.0.1:{port}"], str(port), f"/data-{port}/token", "") for port in (1, 2)]
    monkeypatch.setattr(discovery, "own_systems", systems)
    with pytest.raises(UsageError, match=r"/data-1 .* /data-2 "):
        asyncio.run(discovery.find(None, None))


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


def test_up_without_data_starts_no_empty_system_beside_the_users_own(tmp_path: Path, capsys) -> None:
    open_data(settings_of(name="shop"))
    record_up(settings_of(name="shop").data)
    assert default_data_of_up() == data_home()
    open_data(settings_of(data="a/data"))
    record_up(tmp_path / "a/data")
    with mock.patch("trilogue.cli.operations.up_down.up", side_effect=AssertionError), contextlib.chdir("b"):
        assert main.run(["up"]) == 2
    assert f"`trilogue up --data {tmp_path / 'a/data'}`, or a second, empty one with" in capsys.readouterr().err
    assert not data_home().exists()
    open_data(settings_of())
    assert default_data_of_up() == data_home()


def test_a_start_that_fails_claims_nothing() -> None:
    with pytest.raises(DirectoryInUse), claiming_data(Path("a").resolve(), print):
        raise DirectoryInUse("in use")
    assert claim("b") == (data_home(), "")
