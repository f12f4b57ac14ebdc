"""Path resolution without a home directory, in a removed working directory, and inside Ray's copy of a `working_dir`."""

import os
from pathlib import Path

import pytest

from trilogue.actors.protocol.errors import InvalidSettings
from trilogue.client import Client
from trilogue.client.paths import absolute_data_path, users_directory
from trilogue.cluster.config.settings import settings_of


def test_relative_and_home_paths_become_absolute(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    assert absolute_data_path("data") == tmp_path / "data"
    monkeypatch.setenv("HOME", "/home/ann")
    assert absolute_data_path("~/data") == Path("/home/ann/data")


def test_persistent_files_are_refused_inside_rays_copy_of_the_working_dir(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A job with a `working_dir` runs in a copy of it."""
    copy = tmp_path / "session_1" / "runtime_resources" / "working_dir_files" / "_ray_pkg_1a2b"
    copy.mkdir(parents=True)
    monkeypatch.chdir(copy)
    with pytest.raises(InvalidSettings, match="which Ray deletes: use an absolute path"):
        settings_of(data="data")
    with pytest.raises(InvalidSettings, match="which Ray deletes: use an absolute path"):
        Client(sender="ann", outbox="ann.db")
    assert settings_of(data=tmp_path / "data").data == tmp_path / "data"


def test_a_removed_working_directory_matters_to_relative_paths_only(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    gone = tmp_path / "gone"
    gone.mkdir()
    monkeypatch.chdir(gone)
    gone.rmdir()
    assert absolute_data_path("/data") == Path("/data")
    with pytest.raises(InvalidSettings, match="the working directory was removed"):
        absolute_data_path("data")
    os.chdir(tmp_path)


@pytest.mark.parametrize(("variable", "home", "found"), [
    ("/state", "/home/ann", "/state/trilogue"),
    ("relative", "/home/ann", "/home/ann/.local/state/trilogue"),
    ("", "/home/ann", "/home/ann/.local/state/trilogue"),
    ("relative", "relative", None),
])  # fmt: skip
def test_the_xdg_directory_is_an_absolute_path_or_none(
    monkeypatch: pytest.MonkeyPatch, variable: str, home: str, found: str | None
) -> None:
    monkeypatch.setenv("XDG_STATE_HOME", variable)
    monkeypatch.setenv("HOME", home)
    assert users_directory("XDG_STATE_HOME", ".local/state") == (Path(found) if found else None)
