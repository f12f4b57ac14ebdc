"""A bounded number of segment files stay open for reading single records. Replaced files are closed."""

import contextlib
import os
from pathlib import Path

from trilogue.actors.journal.media.files import KEPT_FILES_MAX, FilesMedium


def open_files(directory):
    names = []
    for link in Path("/proc/self/fd").iterdir():
        with contextlib.suppress(OSError):
            names.append(os.readlink(link))
    return [name for name in names if name.startswith(f"{directory}/")]


def test_journal_keeps_a_bounded_number_of_files_open(tmp_path):
    """It also closes a file that compaction has replaced."""
    medium = FilesMedium(tmp_path, 4096)
    for segment in range(1, 21):
        medium.append(segment, 0, [b"old %02d" % segment], 6)
    for segment in (*range(1, 21), 19, 1):
        assert medium.read_part(segment, 4, 2) == b"%02d" % segment
    assert len(open_files(tmp_path)) == KEPT_FILES_MAX + 1
    draft = medium.draft(1)
    draft.write(b"new 01")
    draft.finish(b"")
    draft.take_place()
    assert not [name for name in open_files(tmp_path) if name.endswith("(deleted)")]
    assert medium.read_part(1, 0, 6) == b"new 01"
    medium.close()
    assert open_files(tmp_path) == []
