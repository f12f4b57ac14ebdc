"""The current code reads a release's index as it is. Other tests cannot tell, because a store rebuilds an unreadable one."""

import sqlite3
from contextlib import closing

import pytest

import golden
from trilogue.actors.index.disk_index import DiskIndex

pytestmark = pytest.mark.part("gate")


@pytest.mark.parametrize("release", golden.releases_with("bundles"))
def test_an_index_of_format_10_opens_with_its_bundled_sessions(release, tmp_path):
    files = golden.unpack(release, tmp_path, ("data",))
    heads = {name: sent[-1].seq for name, sent in files.sessions.items() if name.startswith("small-")}
    found = set()
    for path in files.data.glob("store-*/index.db"):
        with closing(sqlite3.connect(path)) as database:
            assert database.execute("PRAGMA user_version").fetchall() == [(10,)]
            [(mark,)] = database.execute("SELECT mark FROM identity")
        with closing(DiskIndex.open(path, mark)) as index:
            bundled = ((name, index.small(segment.id, name)) for segment in index.segments for name in heads)
            found |= {(name, small.last_seq, *small.last_ns().values()) for name, small in bundled if small}
    assert len(heads) == 120
    assert found >= {(name, head, head) for name, head in heads.items()}
