"""A disk without free inodes is a full disk."""

import contextlib
import os
import shutil
from itertools import count

import pytest

from backed_up import in_process
from backed_up.in_process import bodies_of, fill, started
from local_system.small_disk import small_disk
from local_system.waiting import eventually
from trilogue.client import GivenUp, SyncClient

trilogue = in_process.trilogue
MIB = 1 << 20


def test_a_disk_without_inodes_is_named_serves_reads_and_deletions_and_recovers(trilogue, tmp_path):
    data, others = tmp_path / "disk" / "data", tmp_path / "disk" / "others"

    def use_up_inodes():
        with contextlib.suppress(OSError):
            for _ in count():
                (others / os.urandom(8).hex()).touch()

    with small_disk(tmp_path / "disk", size_bytes=128 * MIB, free_bytes=127 * MIB, inodes=200):
        others.mkdir()
        with started(data) as client:
            sent = fill(client, "room", 6, MIB)
            client.send("gone", b"deleted text")
            use_up_inodes()
            eventually(lambda: "no inodes" in (data / "logs" / "in-process.jsonl").read_text(), 60, "the store is full")
            assert bodies_of(client, "room") == sent
            client.delete("gone")
            trilogue("backup", "--data", data, "--to", "backup")  # This needs a new segment and a compaction.
            assert not any(b"deleted text" in path.read_bytes() for path in data.glob("store-1/*.trl"))
            with SyncClient("bob") as other, pytest.raises(GivenUp, match="no inodes"):
                other.send("other", b"text", deadline_s=3)
        use_up_inodes()
        with started(data) as client:
            assert bodies_of(client, "room") == sent
            shutil.rmtree(others)
            assert client.send("room", b"next").seq == len(sent) + 1
