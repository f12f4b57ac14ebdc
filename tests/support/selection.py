"""Which tests `make test` runs: the core's rules, each guarantee, and a real system. It is the gate's first stage.

An entry is a folder, a file or the start of a test's id, relative to `tests/`. No selected test needs a server or a browser.
As a program, this prints the selected paths within the given levels, because collecting all tests takes too long.
"""

from __future__ import annotations

import sys

SELECTED = {
    "the source tree": (
        "tidy/test_layering.py",
        "tidy/test_internals.py",
        "tidy/test_selection.py::test_each_entry",
        "tidy/test_constraints.py",
    ),
    "the protocol": ("unit/actors/protocol/",),
    "stores": ("unit/actors/store/test_write_queue.py", "unit/actors/index/test_search.py"),
    "retention": ("unit/actors/test_retention_rules.py",),
    "the outbox": ("unit/client/outbox/test_outbox.py", "unit/client/outbox/test_durable.py"),
    "batches and headers": ("unit/client/direct/test_batches.py", "unit/client/test_headers.py"),
    "durable actors": ("unit/client/calls/test_actor_calls.py", "unit/durable/workers/test_phases.py"),
    "imports": ("unit/cluster/importing/test_loading.py",),
    "released programs and data": ("compat/test_surface.py", "compat/test_golden_forms.py"),
    "a system on Ray, and a kill": (
        "fault/test_kills.py::test_killing_an_actor_under_load_causes_no_loss_duplicates_or_reordering[files-session]",
    ),
}
"""The selected tests, by what they cover."""

ENTRIES = tuple(entry for entries in SELECTED.values() for entry in entries)


def is_selected(test_id: str) -> bool:
    """Return whether `make test` runs the test with this id, unless the test is marked `long`."""
    return test_id.removeprefix("tests/").startswith(ENTRIES)


if __name__ == "__main__":
    paths = dict.fromkeys(f"tests/{entry.partition('::')[0]}" for entry in ENTRIES)
    print(*(path for path in paths if path.startswith(tuple(sys.argv[1:]))))
