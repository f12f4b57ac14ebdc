"""The current code reads a release's index as it is. Other tests cannot tell, because a store rebuilds an unreadable one."""

import sqlite3
from contextlib import closing
from itertools import product

import pytest

import golden
from trilogue.actors.index.disk_index import DiskIndex

pytestmark = pytest.mark.part("gate")


@pytest.mark.parametrize("release", golden.releases_with("bundles"))
def test_an_index_opens_with_its_bundled_sessions(release, tmp_path):
    files = golden.unpack(release, tmp_path, ("data",))
    heads = {name: sent[-1].seq for name, sent in files.sessions.items() if name.startswith("small-")}
    found = set()
    for path in files.data.glob("store-*/index.db"):
        with closing(sqlite3.connect(path)) as database:
            assert database.execute("PRAGMA user_version").fetchall() == [(11 if "chat" in files.features else 10,)]
            [(mark,)] = database.execute("SELECT mark FROM identity")
        with closing(DiskIndex.open(path, mark)) as index:
            bundled = ((name, index.small(segment.id, name)) for segment in index.segments for name in heads)
            found |= {(name, small.last_seq, *small.last_ns().values()) for name, small in bundled if small}
    assert len(heads) == 120
    assert found >= {(name, head, head) for name, head in heads.items()}


@pytest.mark.parametrize("release", golden.releases_with("chat"))
def test_an_index_of_format_11_opens_with_the_senders_and_the_keys_of_its_bundled_sessions(release, tmp_path):
    files = golden.unpack(release, tmp_path, ("data",))
    forums = {name: [one.sender for one in sent] for name, sent in files.sessions.items() if name.startswith("forum-")}
    senders, keyed = {}, set()
    for path in files.data.glob("store-*/index.db"):
        with closing(sqlite3.connect(path)) as database:
            [(mark,)] = database.execute("SELECT mark FROM identity")
        with closing(DiskIndex.open(path, mark)) as index:
            for segment, name in product(index.segments, forums):
                if small := index.small(segment.id, name):
                    senders[name] = [sender_id.rpartition("/")[0] for sender_id in small.sender_ids]
                keyed |= {(name, seq) for seq in index.keys.seqs_of([segment.id], name)}
    assert (len(senders), senders) == (8, forums)
    assert keyed == {(one.session, one.seq) for one in files.keys if one.session in forums}
