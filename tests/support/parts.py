"""Where each test runs: in the gate (`.ci/run`), or in one part of `make release-check`. `pytest --part NAME` selects by this.

An entry is the start of a test's id, relative to `tests/`, and the longest matching entry decides. A `long` test runs only if
it is in ``fixed_list``. The parts that test other versions of Python and of the dependencies are in the Makefile.
"""

from __future__ import annotations

import releases

GATE = "gate"


def files(folder: str, names: str) -> tuple[str, ...]:
    return tuple(f"{folder}/test_{name}.py" for name in names.split())


PARTS = {
    GATE: (
        *files("simulation", "table"),
        *files("model", "call_machine data_lifecycle random_suspensions straight_attempts task_machine"),
        *files("compat", "golden golden_division golden_forms golden_index golden_javascript stored_states store_migration"),
        *files("compat", "surface released_surfaces deprecated former_paths long_calls_with_latest_release"),
        *files("compat", "calls_left_by_release"),
        *files("integration", "batches finding headers_under_kills keys paused_worker ray_internals two_versions"),
        *files("e2e", "readme tutorial examples guarded_system"),
        *files("fault", "kills lost_machine handlers_under_kills long_calls_under_kills"),
        "model/test_random_resumptions.py::test_no_history_of_the_agency",
        "model/test_keys_after_setbacks.py::test_a_restore_with_a_clock",
        "model/test_random_moves.py::test_users_see_what_they_saw_before_a_move",
        "model/test_random_moves.py::test_each_exception_of_the_manual_is_real",
        "simulation/test_simulation.py::test_no_seeded_run_violates_a_guarantee",
        "simulation/test_real_shells.py::test_real_calls_keep_their_guarantees",
        "simulation/test_real_shells.py::test_real_gateways_behave_like_the_reference_model",
        "model/test_random_deploys.py::test_random_edits_neither_repeat_nor_skip_nor_end_a_call[range(0, 10)]",
        "e2e/test_page.py::test_messages_written_offline",
        "e2e/test_page.py::test_a_message_whose_ack_is_lost",
        "fault/test_bank_under_kills.py::test_a_small_bank_survives_a_kill_of_each_kind_of_process[awaited credits]",
        "fault/test_gateway_under_kills.py::test_conformance_tests_pass",
        "fault/test_infrastructure_faults.py::test_actors_of_the_previous_release",
    ),
    "core": ("simulation/", "model/", "integration/", "fault/"),
    "programs": (
        "compat/",
        "e2e/",
        "e2e/test_examples.py::test_on_ray",
        "e2e/test_examples.py::test_the_batch_job_sends_each_sample_once",
        "unit/testing/test_child_handles.py::test_three_children_are_started",
        "unit/testing/test_child_handles.py::test_a_stop_reaches_the_calls_that_the_parent_has_started",
        "unit/testing/test_collection_properties.py::test_an_actor_equals_the_plain_one",
        "unit/testing/test_collection_properties.py::test_a_state_that_is_loaded_from_its_change_log",
        "unit/testing/test_continued_children.py::test_a_parent_and_its_child_finish_once_through_every_crash",
        "unit/testing/test_exceptions.py::test_each_exception_of_the_standard_library_survives",
        "unit/testing/test_waits_on_the_clock.py::test_sleeps_and_signals_survive_every_crash",
        "unit/testing/test_waits_on_the_clock.py::test_a_stop_survives_every_crash",
        "unit/durable/workers/test_division_of_workers.py::test_states_are_listed_rebuilt_and_forgotten[twice]",
        "unit/cluster/importing/test_moving_states.py::test_states_move_in_rounds",
        "unit/cluster/importing/test_moving_states.py::test_schedules_and_collections",
        "unit/cluster/importing/test_moving_states.py::test_unfinished_calls_continue",
        "unit/cluster/importing/test_moving_states.py::test_failed_and_parked_calls",
        "unit/cluster/importing/test_moving_states.py::test_a_forgotten_state_leaves",
        "unit/cluster/importing/test_moving_states.py::test_only_selected_states_move",
        *files("tidy", "exploration_runs type_checkers"),
        *files("model", "random_methods random_deploys"),
        *files("simulation", "calls_simulation growth_simulation handlers_simulation long_calls_simulation"),
        *files("integration", "agent_streams agents durable_agents blocking_actor cancelling_blocked_calls stuck_sessions"),
        *files("integration", "failed_calls_commands operating_sleeping_calls timeline_command stop_signal test_system"),
        *files("integration", "recipe_bench catchup_bench bench_timer bench_freezer rolling_deploys"),
        *files(
            "integration", "call_errors_in_ray handlers_on_ray launch manual_job ray_errors ray_jobs ray_start shipped_hints"
        ),
        *files(
            "integration", "cursor restarts tables writing_datasets in_process state_outlives_retention ray_steps databases"
        ),
        *files("integration", "serve_steps ray_and_threads problems"),
        *files("fault", "bank_under_kills batch_job in_process_under_kills resuming_after_a_deploy resumed_children"),
    ),
    "web": (
        "integration/javascript/",
        *files("integration", "gateway_https gateway_refusals lasting_grants sync_stream"),
        *files("e2e", "behind_nginx console gateway messenger_example page page_with_many_rooms web_server"),
        *files("fault", "gateway_under_kills"),
    ),
    "clusters": (
        *files("fault", "any_machine autoscaler cluster_page division_under_kills lost_node machines"),
        *files("fault", "ray_client_datasets slow_nodes upgrades"),
    ),
}

MIDDLE_RELEASES = (releases.V0_3, releases.V0_4, releases.V0_4_GOLDEN, releases.V0_5_WITHOUT_BUNDLES, releases.V0_5)
"""The gate would grow with each release, so `programs` has these releases' cases of `WITH_A_SYSTEM_PER_RELEASE`."""
WITH_A_SYSTEM_PER_RELEASE = files("compat", "golden golden_division long_calls_with_latest_release calls_left_by_release")
FOR_EVERY_RELEASE = "compat/test_golden.py::test_every_message_is_read_as_it_was_sent"
"""The gate keeps all cases of this test."""

_PART_OF_ENTRY = {entry: part for part, entries in PARTS.items() for entry in entries}
_LONGEST_FIRST = sorted(_PART_OF_ENTRY, key=len, reverse=True)


def part_of(test_id: str) -> str:
    """Return the part of a test. One that no entry matches is in the gate."""
    test_id = test_id.removeprefix("tests/")
    is_of_middle_release = any(release in test_id.partition("[")[2] for release in MIDDLE_RELEASES)
    if is_of_middle_release and test_id.startswith(WITH_A_SYSTEM_PER_RELEASE) and not test_id.startswith(FOR_EVERY_RELEASE):
        return "programs"
    return next((_PART_OF_ENTRY[entry] for entry in _LONGEST_FIRST if test_id.startswith(entry)), GATE)


def may_have_tests(part: str, file: str) -> bool:
    """Return whether the part needs this file. Importing all others would take a quarter of a minute in each process."""
    parts = {part_of(f"{file}::"), part_of(f"{file}::[{MIDDLE_RELEASES[0]}]")}
    return part in parts or any(entry.startswith(f"{file}::") for entry in PARTS[part])
