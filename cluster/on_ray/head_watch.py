"""Reads from Ray's tables where stores run, for ``head_guards``. It runs in a thread of the head's ``node_process``.

The guard reads the result from a file, so it also has it before Ray starts. A report in Ray's key-value store tells `doctor`
that the guard is in force. Ray's public calls would need a driver, so this uses the GCS client of `ray start`.
"""

import asyncio
import json
import time
from pathlib import Path
from typing import Any, Final

from trilogue.cluster.config.placement import machine_name
from trilogue.cluster.config.ports import is_own_host
from trilogue.cluster.config.ray_settings import GUARD_REPORT_S
from trilogue.cluster.health.guard_reports import GUARD_KEY, gcs_client
from trilogue.cluster.on_ray import head_guards
from trilogue.cluster.terminal import one_line, write_lines

LOOK_S: Final = 2.0
ANSWER_S_MAX: Final = 10
STORE_CLASS: Final = "StoreActor"


async def watch_tables(witness_file: Path, data: Path) -> None:
    """Keep the file and the report up to date for ever. Ray must have been imported."""
    reported, said = b"", ""
    while True:
        await asyncio.sleep(LOOK_S)
        if (gcs := gcs_client()) is None:
            continue
        try:
            nodes, with_stores = await _other_machines(gcs)
            machines = head_guards.recorded_machines(data) | nodes
            await head_guards.keep_witnesses(witness_file, head_guards.choose_witnesses(machines, with_stores))
            # The time is rounded, because each new report is a write to the head's disk.
            report = json.dumps({"at_s": time.time() // GUARD_REPORT_S * GUARD_REPORT_S, "others": len(machines)}).encode()
            if report != reported:
                gcs.internal_kv_put(GUARD_KEY, report, True, None, timeout=ANSWER_S_MAX)
            reported, said = report, ""
        except Exception as error:  # The guard continues with its last witnesses, and the report expires.
            if said != one_line(error):
                said = one_line(error)
                write_lines(f"trilogue: the head cannot record which machines have stores: {said}", stderr=True)


async def _other_machines(gcs: Any) -> tuple[dict[str, int], set[str]]:
    """Return {host: its raylet's port} for the other machines that Ray takes for alive, and those of them with stores."""
    actors = await gcs.async_get_all_actor_info(actor_state_name="ALIVE", timeout=ANSWER_S_MAX)
    homes = {actor.address.node_id for actor in actors.values() if actor.class_name == STORE_CLASS}
    nodes = gcs.get_all_node_info(timeout=ANSWER_S_MAX).values()
    others = [node for node in nodes if node.state == node.ALIVE and not is_own_host(node.node_manager_address)]
    ports = {machine_name(node.node_manager_address): node.node_manager_port for node in others}
    return ports, {machine_name(node.node_manager_address) for node in others if node.node_id in homes}
