"""Which tests `make test` runs. It covers every level, guarantee and feature in a few minutes; CI runs the others after it.

An entry is the start of a test's id, relative to `tests/`. `tests/tidy/test_selection.py` checks the entries.
"""

from __future__ import annotations

FAST_LEVELS = ("tidy/", "unit/", "model/", "simulation/", "fuzz/")
"""The levels that start no system. All their tests are selected, except those in `SLOW_WITHOUT_A_SYSTEM`."""

SLOW_WITHOUT_A_SYSTEM = (
    "fuzz/test_fuzz.py::test_no_external_input_causes_a_crash_a_hang_or_a_leak[30-files",
    "fuzz/test_fuzz.py::test_no_external_input_causes_a_crash_a_hang_or_a_leak[30-journal",
    "fuzz/test_fuzz.py::test_no_external_input_causes_a_crash_a_hang_or_a_leak[30-options",
    "fuzz/test_fuzz.py::test_no_external_input_causes_a_crash_a_hang_or_a_leak[30-principal",
    "simulation/test_calls_simulation.py::test_each_bug",
    "simulation/test_handlers_simulation.py::test_each_planted_bug",
    "simulation/test_real_shells.py::test_acks_report",
    "simulation/test_real_shells.py::test_each_bug",
    "simulation/test_real_shells.py::test_no_seeded_run",
    "simulation/test_real_shells.py::test_real_gateways_match",
    "simulation/test_real_shells.py::test_real_workers",
    "simulation/test_real_shells.py::test_same_seed",
    "simulation/test_simulation.py::test_each_planted_bug",
    "simulation/test_simulation.py::test_same_seed",
    "unit/actors/journal/test_journal_damage.py::test_a_bit_flip_anywhere",
    "unit/actors/journal/test_journal_damage.py::test_a_misdirected_write",
    "unit/actors/journal/test_journal_damage.py::test_a_segment_truncated_anywhere",
    "unit/cluster/commands/test_output_and_errors.py::test_an_interrupted_command",
    "unit/cluster/test_typed_input.py::test_every_command_shows_its_help",
)

WITH_A_SYSTEM = {
    "released programs": ("compat/test_surface.py", "compat/test_deprecated.py"),
    "released data": (
        "compat/test_golden_forms.py",
        "compat/test_stored_states.py",
        "compat/test_golden.py::test_backup_is_intact",
    ),
    "the quick start: commands, actors, export": ("e2e/test_readme.py::TestWhileTheSystemIsUp",),
    "the gateway and its page": ("e2e/test_page.py::test_messages_written_offline_are_sent_later",),
    "the console": ("e2e/test_console.py::test_a_failing_call_is_found_and_retried",),
    "failover": ("fault/test_batches_under_kills.py", "fault/test_following_under_kills.py"),
    "workers on Ray": ("integration/test_handlers_on_ray.py",),
    "one process, and its reloads": ("integration/test_in_process.py", "e2e/test_dev.py::test_code_is_reloaded"),
    "idempotency keys": ("integration/test_keys.py",),
    "listings": ("integration/test_finding.py",),
    "headers": ("integration/test_headers_under_kills.py",),
    "retention": ("integration/test_retention_rules_under_kills.py",),
    "stores on Redis": ("integration/test_redis_store.py::test_acked_messages_survive",),
    "agents": ("integration/test_agents.py::test_saver_passes_the_conformance_suite",),
}
"""The selected tests of real systems, by what they cover."""

_SELECTED = (*FAST_LEVELS, *(entry for entries in WITH_A_SYSTEM.values() for entry in entries))


def is_selected(test_id: str) -> bool:
    """Return whether `make test` runs the test with this id, unless the test is marked `long`."""
    test_id = test_id.removeprefix("tests/")
    return test_id.startswith(_SELECTED) and not test_id.startswith(SLOW_WITHOUT_A_SYSTEM)
