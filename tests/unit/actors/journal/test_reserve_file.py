"""The reserves of the stores on one small disk."""

import os
import shutil
from pathlib import Path

from local_system.small_disk import small_disk
from trilogue.actors.journal.media.reserve_file import ReserveFile

MIB = 1 << 20


def test_a_store_that_found_no_space_for_its_reserve_uses_that_of_its_neighbour(tmp_path: Path) -> None:
    data = tmp_path / "data"
    with small_disk(data, size_bytes=80 * MIB, free_bytes=12 * MIB):
        for name in ("store-1", "store-2"):
            (data / name).mkdir()
            reserve = ReserveFile(data / name)
            reserve.maintain(4 * MIB, 40 * MIB, 1)
        assert shutil.disk_usage(data).free <= MIB
        with (data / "store-2" / "segment").open("wb") as segment:
            reserve.allocate(segment.fileno(), 0, 6 * MIB)
            assert os.fstat(segment.fileno()).st_blocks * 512 == 6 * MIB
