"""The index of an earlier release is rebuilt. The other tests then find all its sessions, senders and keys."""

import sqlite3
from contextlib import closing

import pytest

import golden
from trilogue.actors.index.disk_index import FORMAT, DiskIndex

pytestmark = pytest.mark.part("gate")


@pytest.mark.parametrize("release", golden.releases_with("bundles"))
def test_an_index_is_used_only_if_it_has_the_current_format(release, tmp_path):
    paths = [*golden.unpack(release, tmp_path, ("data",)).data.glob("store-*/index.db")]
    assert paths
    for path in paths:
        with closing(sqlite3.connect(path)) as database:
            [(found,)] = database.execute("PRAGMA user_version")
            [(mark,)] = database.execute("SELECT mark FROM identity")
            [(segments,)] = database.execute("SELECT count(*) FROM segments")
        with closing(DiskIndex.open(path, mark)) as index:
            assert len(index.segments) == (segments if found == FORMAT else 0)
