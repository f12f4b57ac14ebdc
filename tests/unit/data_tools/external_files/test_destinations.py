"""A backup or an export is refused a place where it would be useless."""

import json

import pytest

from trilogue.actors.protocol.errors import DirectoryUnusable, UsageError
from trilogue.cli import main as cli
from trilogue.data_tools.backups.places import open_place
from trilogue.data_tools.export.target import ExportTarget
from trilogue.data_tools.external_files import destinations

MISTYPED = "s3:/b", "s3//b", "s3:b", "s3:12/b", "S3:\\\\b", "s3;//b", " s3://b", "gs:/b", "s4:/b", "me@host:b", "/mnt/s3://b"


@pytest.mark.parametrize("opener", [open_place, ExportTarget.open])
@pytest.mark.parametrize("where", [*MISTYPED, "s4://b", "mock:///b"])
def test_a_mistyped_url_is_no_directory(opener, where):
    with pytest.raises(UsageError):
        opener(where)


def test_the_error_hides_the_secret_of_a_mistyped_url():
    with pytest.raises(UsageError, match=r"'s3:/\*\*\*@bucket'"):
        open_place("s3:/key:secret@bucket")


@pytest.mark.parametrize("where", ["./s3:/b", "s3/b", "backup-2030-01-31T09:30:00", "old/a:b"])
def test_other_texts_are_directories(where, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    assert open_place(where).name == ExportTarget.open(where).root == str(tmp_path / where)


def test_a_tilde_that_no_shell_has_expanded_is_the_home_directory(tmp_path, monkeypatch):
    monkeypatch.setenv("HOME", str(tmp_path))
    assert open_place("~/b").name == str(tmp_path / "b")


@pytest.mark.parametrize("words", ["restore backup --data", "certs", "metrics --grafana", "tokens new ann --watch --to"])
@pytest.mark.parametrize("where", ["s3://b/x", "s3:/b/x"])
def test_an_option_for_a_local_path_refuses_a_url(words, where, tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    assert cli.run([*words.split(), where]) == 2
    assert "not a URL" in capsys.readouterr().err
    assert not [*tmp_path.iterdir()]


@pytest.mark.parametrize("where", ["data/copy", "data/a/b", "link/copy", "other/../data/copy"])
def test_a_place_in_the_data_directory_is_refused(where, tmp_path):
    for name in ("data", "other"):
        (tmp_path / name).mkdir()
    (tmp_path / "data" / "cluster.json").write_text(json.dumps({"cluster": "c"}))
    (tmp_path / "link").symlink_to("data")
    with pytest.raises(DirectoryUnusable, match="this system's data"):
        destinations.check_destination(tmp_path / where, "c", None)
    assert destinations.check_destination(tmp_path / "data-copy", "c", None) == []


def test_a_place_below_a_mount_point_needs_its_disk(tmp_path, monkeypatch):
    (disk := tmp_path / "the disk").mkdir()
    row = "/dev/sdb1 {}/ ext4 nofail 0 2\n".format(str(disk).replace(" ", r"\040"))
    (tmp_path / "fstab").write_text(f"# /dev/sdc1 {tmp_path} ext4\n\n/dev/sda2 none swap sw 0 0\n{row}")
    (tmp_path / "mounts").write_text("/dev/sda1 / ext4 rw 0 0\n")
    mount_points = destinations._mount_points
    monkeypatch.setattr(destinations, "_mount_points", lambda table: mount_points(tmp_path / table.name))
    with pytest.raises(DirectoryUnusable, match="nothing is mounted"):
        destinations.check_destination(disk / "copy", "c", None)
    assert destinations.check_destination(tmp_path / "copy", "c", None) == []
    (tmp_path / "mounts").write_text(row.replace("/ ext4", " ext4"))
    assert destinations.check_destination(disk / "copy", "c", None) == []


def test_a_missing_parent_gets_a_warning(tmp_path):
    [warning] = destinations.check_destination(tmp_path / "mnt" / "disk" / "copy", "c", None)
    assert warning.startswith(f"{tmp_path / 'mnt'} did not exist")
