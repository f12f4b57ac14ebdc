"""Tests pass bounds in. They patch no constant of trilogue, because such a patch breaks, or has no effect, once code moves."""

import functools
import re
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
NAME = r"_?[A-Z][A-Z0-9_]+"
PATCHES = [
    re.compile(rf'(?:attr|patch|object|dict)\(\s*(?:[\w.]+,\s*)?f?"(?:trilogue[\w.{{}}]*\.)?({NAME})"'),
    re.compile(rf'\((?<![\w\])]\()[\w.]+, "({NAME})",'),  # A row of a table of patches.
    re.compile(rf"\.({NAME}) ?[-+*|]?=[^=]"),  # An assignment, also in the text of a program.
]
INDIRECT = re.compile(r'(?:setattr|patch\.object)\(\s*(?:[\w.]+,\s*[a-z_]+,|f")|patch\.multiple\(')
"""In a file with such a patch, a constant's name may come from any string or keyword."""

NO_BOUND = "it is no bound, but "
EXCEPTIONS = {
    "PAGE_ITEMS_MAX": "each edit of a collection builds pages, and the codecs that create collections have no limits",
    "STATE_BOUND_BYTES": "likewise, and the real bound needs 512 MiB",
    "SPAN_US": "it is a part of the stored names of alarms, which all processes must agree on",
    "BACKUP_WRITER": NO_BOUND + "a stored mark",
    "IMPORTED_ID": NO_BOUND + "a stored id, which earlier releases chose differently",
    "FIRST_IDENTITY": NO_BOUND + "a stored id, which earlier releases chose differently",
    "FORMER_IDENTITY": NO_BOUND + "a stored id, which earlier releases chose differently",
    "SOCKET_PREFIX": NO_BOUND + "a name that the whole machine shares",
    "FIRST_PROCESS_OUTPUT": NO_BOUND + "a path that the whole machine shares",
    "UNANSWERED_BATCHES_MAX": "the patch is a planted bug",
    "FOUNDERS": "the patch is a planted bug",
    "REVIEW_FIRST_S": "the program also runs on an earlier release",
}
"""The constants that may be patched, each with its reason."""
HOMONYMS = {"GET", "PUT", "FOLDER", "RELEASE"}
"""In tests, these are HTTP methods, and constants of the manual's program and of the figures."""


@functools.cache
def constants() -> set[str]:
    """Return the names of trilogue's constants."""
    folders = [path.parent for path in ROOT.glob("*/__init__.py") if path.parent.name != "tests"]
    source = "".join(path.read_text() for folder in folders for path in folder.rglob("*.py"))
    return {*re.findall(rf"\n({NAME})[:, ]", source)}


def patched_in(text: str) -> set[str]:
    """Return the upper-case names that a file seems to patch."""
    found = {name for pattern in PATCHES for name in pattern.findall(text)}
    if INDIRECT.search(text):
        found |= {name for name in re.findall(rf'"({NAME})"|\b({NAME})=', text) for name in name if "_" in name}
    return found


def test_no_test_patches_a_constant_without_a_reason() -> None:
    places: dict[str, list[str]] = {}
    for path in sorted((ROOT / "tests").rglob("*.py")):
        if path != Path(__file__):
            for name in patched_in(path.read_text()) & constants() - HOMONYMS:
                places.setdefault(name, []).append(str(path.relative_to(ROOT)))
    assert {name: paths for name, paths in places.items() if name not in EXCEPTIONS} == {}, "see Bounds in tests/README.md"
    assert EXCEPTIONS.keys() - places.keys() == set(), "these exceptions are no longer needed"


@pytest.mark.parametrize(
    "text",
    [
        'monkeypatch.setattr(outbox, "ROWS_MAX", 1)',
        'patch.setattr(\n    "trilogue.client.outbox.ROWS_MAX", 1\n)',
        '@mock.patch("trilogue.client.outbox.ROWS_MAX", 1)',
        'with mock.patch.object(outbox, "ROWS_MAX", 1):',
        "mock.patch.multiple(outbox, ROWS_MAX=1)",
        'plant([(outbox, "ROWS_MAX", 1)])',
        'for name in ["ROWS_MAX"]:\n    monkeypatch.setattr(outbox, name, 1)',
        "    outbox.ROWS_MAX = 1",
        "before, outbox.ROWS_MAX = outbox.ROWS_MAX, 1",
        'run("from trilogue.client import outbox; outbox.ROWS_MAX = 1")',
    ],
)
def test_each_way_to_patch_is_found(text: str) -> None:
    assert patched_in(text) == {"ROWS_MAX"}


def test_reading_a_constant_is_no_patch() -> None:
    assert patched_in("rows = outbox.ROWS_MAX\nassert outbox.ROWS_MAX == 1\nfill(count=outbox.ROWS_MAX)") == set()
