"""The fixed list of tests that the gate or the release check runs, even if they are `long`. They get the marker `fixed`.

An entry is a test's whole id, relative to `tests/`. Most are short tests: add a long one only for a fault that no short test
injects. The guarantees and the simulations need no entries, because short tests cover each of them, as `tests/tidy` checks.
"""

from __future__ import annotations

import releases


def in_file(file: str, *names: str) -> tuple[str, ...]:
    return tuple(f"{file}.py::{name}" for name in names)


KILLED_ACTOR = "test_killing_an_actor_under_load_causes_no_loss_duplicates_or_reordering"
LOST_HEAD = in_file(
    "fault/test_any_machine", "test_the_system_serves_without_the_head_and_is_whole_after_a_loss_of_power_and_a_cut"
)

FAULTS = {
    "A SessionActor is killed": in_file("fault/test_kills", f"{KILLED_ACTOR}[files-session]"),
    "A store is killed": in_file("fault/test_kills", f"{KILLED_ACTOR}[files-store]"),
    "The Supervisor is killed": in_file("fault/test_kills", f"{KILLED_ACTOR}[files-supervisor]"),
    "A SessionActor is paused": in_file(
        "fault/test_kills", "test_a_paused_writer_is_replaced_and_acks_nothing_when_resumed[files]"
    ),
    "A store is paused": (
        *in_file("fault/test_long_campaigns", "test_a_paused_store_is_replaced_and_becomes_a_spare[files]"),
        *in_file("fault/test_tables", "test_table_does_not_wait_for_a_store_that_is_paused"),
    ),
    "A store's directory is deleted": in_file(
        "fault/test_kills", "test_a_store_is_replaced_and_recreated_after_its_directory_is_deleted[files]"
    ),
    "All processes are killed, including Ray": in_file(
        "fault/test_kills", "test_killing_all_processes_under_load_causes_no_loss_duplicates_or_reordering[files]"
    ),
    "A Ray node is lost": in_file("fault/test_lost_node", "test_the_store_and_the_session_actor_of_a_lost_node_are_replaced"),
    "A machine loses power, even Ray's head": (
        *LOST_HEAD,
        *in_file("fault/test_lost_machine", "test_no_message_is_lost_when_a_machine_loses_power"),
    ),
    "A machine is disconnected, even Ray's head": LOST_HEAD,
    "A machine is drained": in_file(
        "fault/test_machines", "test_any_machine_can_be_drained_under_load_even_if_it_runs_a_supervisor[the first]"
    ),
    "A caller, or any process that serves its call, is killed": in_file(
        "fault/test_bank_under_kills", "test_a_small_bank_survives_a_kill_of_each_kind_of_process[awaited credits]"
    ),
    "A handler worker is killed or hangs": in_file(
        "fault/test_handlers_under_kills", "test_handler_effects_are_stored_exactly_once_while_processes_are_killed[100-10-2-1]"
    ),
    "A gateway is killed": in_file(
        "fault/test_gateway_under_kills", "test_unread_counts_are_exact_while_writers_stores_and_the_gateway_are_killed[300-4]"
    ),
    "A sender is killed": in_file("fault/test_kills", "test_killing_a_sender_loses_no_message_in_its_outbox[files]"),
    "A SessionActor cannot reach a store": in_file(
        "fault/test_long_campaigns", "test_a_live_writer_is_deposed_only_when_it_is_cut_off_from_all_stores[files]"
    ),
    "A client's network is intermittent": in_file(
        "fault/test_flapping_link", "test_a_flapping_link_causes_no_loss_duplicates_or_reordering"
    ),
    "A store's disk is full": in_file(
        "fault/test_infrastructure_faults", "test_a_store_whose_disk_was_full_is_used_again_once_space_is_freed"
    ),
    "All stores are full": in_file(
        "fault/test_freeing_a_full_system", "test_a_full_system_is_freed_and_the_waiting_message_is_stored[three disks, trim]"
    ),
    "An outbox's disk is full": in_file(
        "unit/client/outbox/test_durable",
        "test_messages_wait_on_a_full_disk_and_are_sent_when_there_is_space",
        "test_a_persistently_full_disk_makes_the_outbox_refuse_unsaved_messages",
    ),
    "Clocks are wrong": in_file(
        "integration/test_wrong_clocks", "test_clocks_briefly_a_year_ahead_have_no_effect_even_during_a_takeover"
    ),
    "Any process is killed while partitions are added": in_file(
        "fault/test_division_under_kills", "test_a_bank_grows_from_one_partition_under_kills[short]"
    ),
    "Any process is killed while a replica moves": (
        *in_file("simulation/test_moves_simulation", "test_moves_lose_nothing_and_end_with_even_stores_and_freed_space"),
        *in_file(
            "fault/test_moves_under_kills", "test_nothing_is_lost_when_the_writer_the_source_or_the_target_of_a_move_is_killed"
        ),
    ),
    "Any process is killed while one copy grows to three": in_file(
        "fault/test_one_copy_under_kills", "test_a_running_system_grows_from_one_copy_under_kills[short]"
    ),
    "`trilogue up` is killed during startup": in_file(
        "e2e/test_cut_off_up", "test_down_needs_no_options_to_stop_the_ray_processes_of_a_killed_up_command"
    ),
    "No spare store is left": in_file(
        "integration/test_copies",
        "test_writes_wait_for_a_lost_store_if_all_copies_are_required",
        "test_acks_report_two_copies_until_the_lost_store_returns",
    ),
    "Power fails during a write": in_file(
        "unit/actors/journal/test_media", "test_a_write_torn_by_a_machine_crash_loses_no_acknowledged_data[memory]"
    ),
    "A store's data is corrupted, in a file or on Redis": (
        *in_file("integration/test_folding", "test_damaged_files_are_repaired_from_folded_logs[one store twice]"),
        *in_file(
            "integration/test_redis_store", "test_a_store_with_damaged_data_on_the_server_opens_and_is_backfilled[redis-server]"
        ),
    ),
    "Most voters are permanently lost": in_file(
        "integration/test_rescue", "test_losing_two_of_three_voters_loses_no_message_and_the_partition_reopens"
    ),
    "A store's Redis server is killed or hangs": (
        *in_file(
            "fault/test_infrastructure_faults",
            "test_a_store_whose_redis_server_crashed_is_used_again_once_redis_is_back[redis-server]",
        ),
        *in_file("integration/test_redis_journal", "test_an_unresponsive_server_breaks_the_journal[redis-server]"),
    ),
    "A Redis server is emptied, restored from a backup, or full": (
        *in_file(
            "integration/test_redis_store",
            "test_acked_messages_survive_when_the_server_is_killed_or_flushed[redis-server]",
            "test_a_full_redis_server_is_freed_by_a_deletion[redis-server]",
        ),
        *in_file(
            "integration/test_redis_journal",
            "test_a_store_gets_a_higher_incarnation_after_its_server_is_restored_from_a_backup[redis-server]",
        ),
    ),
    "A Redis server's durability is weakened": in_file(
        "integration/test_redis_journal",
        "test_appends_fail_once_the_server_stops_syncing[redis-server-appendfsync-everysec-always]",
    ),
    "An fdatasync fails": in_file(
        "unit/actors/journal/test_journal_appending", "test_failed_sync_breaks_the_journal_and_is_never_retried[5-files]"
    ),
}
"""The tests that inject each fault, by the first column of the table "What fails" in ARCHITECTURE.md."""

UPGRADE = "test_a_system_with_ray_workers_and_a_gateway_is_upgraded_machine_by_machine"
UPGRADES = in_file("fault/test_upgrades", *(f"{UPGRADE}[{one}]" for one in releases.since(releases.V0_4)))
"""The rolling upgrades of a cluster."""

FIRST_STEPS = (
    *in_file("e2e/test_tutorial", "test_each_step_of_the_tutorial_gives_the_output_that_it_shows"),
    *in_file("e2e/test_readme", "test_the_http_example_stores_a_message_and_follows_it"),
    *in_file("fault/test_gateway_under_kills", "test_conformance_tests_pass_unless_they_are_listed_as_refused"),
)
"""What a new user meets first."""

DATABASE = "test_sixteen_callers_need_few_connections_and_outlast_a_restart"
EMBEDDING = (
    *in_file("integration/test_databases", f"{DATABASE}[django]", f"{DATABASE}[sqlalchemy]"),
    *in_file("e2e/test_notebook", "test_ray_workers_and_a_thread_replace_each_other"),
)
"""The recipes of docs/guides/actors/embedding.md."""

RESUMING = in_file("fault/test_resuming_after_a_deploy", "test_one_command_finishes_all_failed_orders_and_none_pays_twice")
"""The recovery from a deployed bug, in which the command that resumes calls is killed."""

AUTOSCALER = in_file(
    "fault/test_autoscaler",
    "test_a_node_that_is_added_for_a_task_while_an_app_runs_is_released_afterwards",
    "test_a_worker_gets_the_added_node_that_it_needs_and_doctor_names_that_node",
)
"""A system on a cluster with Ray's own autoscaler."""

REGRESSIONS = (
    *in_file("fault/test_ray_client_datasets", "test_datasets_work_in_tasks_and_are_refused_with_advice_in_the_program"),
    *in_file(
        "simulation/test_jobs_simulation",
        "test_each_bug_planted_in_jobs_is_detected[concurrency: a working step lends its permit]",
    ),
)
"""The long tests that have failed in exploration."""

FIXED = frozenset(UPGRADES).union(FIRST_STEPS, EMBEDDING, RESUMING, AUTOSCALER, REGRESSIONS, *FAULTS.values())


def is_fixed(test_id: str) -> bool:
    return test_id.removeprefix("tests/") in FIXED
