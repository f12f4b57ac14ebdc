"""Lists the data files of a folder, as Spark, Hive, Ray Data, DuckDB and pyarrow write it."""

import os
import re
from typing import Any, Final, NamedTuple
from urllib.parse import unquote

from pyarrow import fs

from trilogue.data_tools.importing.findings import InputFindings, Unreadable, short

_NULL: Final = "__HIVE_DEFAULT_PARTITION__"
_TABLE_METADATA: Final = re.compile(r"(^|/)(_delta_log/|\.hoodie/|metadata/[^/]*\.metadata\.json$)")
_BOOKKEEPING: Final = re.compile(r"(^|/)(_SUCCESS|_(common_)?metadata|_(started|committed)_[0-9]+|\..*\.crc)$|_\$folder\$$")


class FolderFile(NamedTuple):
    """A data file. `partition` has the columns that folders named `COLUMN=VALUE` give to its rows."""

    path: str
    partition: dict[str, str | None]


def parts_in(system: Any, root: str, findings: InputFindings) -> list[FolderFile]:
    """Return the data files below `root`, sorted by name, with `part-2` before `part-10`. Raises `Unreadable` or `OSError`."""
    parts = []
    for info in _entries(system, root):
        path = info.path.removeprefix(root).lstrip("/")
        *folders, _ = names = path.split("/")
        if info.type == fs.FileType.Directory or _BOOKKEEPING.search(path):
            continue
        if _TABLE_METADATA.search(path):
            cause = "this is a Delta, Hudi or Iceberg table, whose files include deleted rows: write its rows to a new folder"
            raise Unreadable(path, cause)
        if "_temporary" in folders:
            raise Unreadable(path, "the job that writes this folder has not finished: wait for it, or remove _temporary")
        if any(name.startswith(".") or (name.startswith("_") and "=" not in name) for name in names):
            findings.note(f"the hidden file {short(path)} is not imported")
        elif info.type != fs.FileType.File:
            raise Unreadable(path, "it is a link without a target, or no regular file: restore or remove it")
        else:
            pairs = (folder.split("=", 1) for folder in folders if "=" in folder)
            parts.append(FolderFile(path, {unquote(name): None if value == _NULL else unquote(value) for name, value in pairs}))
    return sorted(parts, key=lambda part: (_numbers_by_value(part.path), part.path))


def _entries(system: Any, root: str) -> list[fs.FileInfo]:
    if not isinstance(system, fs.LocalFileSystem):
        return [*system.get_file_info(fs.FileSelector(root, recursive=True))]
    # pyarrow's listing omits a link whose target is missing.
    found = system.get_file_info([entry.path for entry in os.scandir(root)])
    return [one for info in found for one in (_entries(system, info.path) if info.type == fs.FileType.Directory else [info])]


def _numbers_by_value(path: str) -> list[str | int]:
    return [int(text) if index % 2 else text for index, text in enumerate(re.split("([0-9]+)", path))]
