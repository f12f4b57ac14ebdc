"""The Ray Data source that runs the read tasks of ``read_tasks`` on nodes near the stores.

Importing this module takes a second.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from functools import partial
from inspect import signature
from typing import Any, Final

import pyarrow as pa
import ray.data
from ray.data import Datasource, ReadTask
from ray.data.block import BlockMetadata
from ray.util.scheduling_strategies import NodeAffinitySchedulingStrategy

from trilogue.actors.protocol.limits import DEFAULT_LIMITS, Limits
from trilogue.cluster.export.read_tasks import PLAIN, AnyPart, read

CPUS_EACH: Final = 0.5
"""The CPUs reserved per read task. A task spends about half its time waiting for a store."""


class SessionsDatasource(Datasource):
    """A Ray Data source with one read task per partition."""

    def __init__(self, parts: list[AnyPart], columns: list[str]) -> None:
        super().__init__()  # type: ignore[no-untyped-call]
        self._parts, self._columns = parts, columns

    def get_name(self) -> str:
        """Return the name that Ray shows in its progress output."""
        return "Sessions"

    def estimate_inmemory_data_size(self) -> int | None:
        """Return None, because the size is unknown until everything has been read."""
        return None

    def get_read_tasks(self, parallelism: int, *_: Any, **__: Any) -> list[ReadTask]:
        """Return one task per partition. `parallelism` is ignored, because a session stays in order only within one task."""
        unknown = partial(BlockMetadata, num_rows=None, size_bytes=None, exec_stats=None, input_files=None)
        return [ReadTask(partial(read_in_task, part, self._columns), unknown()) for part in self._parts]


def dataset(assigned: list[tuple[str, list[AnyPart]]], columns: list[str]) -> ray.data.Dataset:
    """Build a Ray dataset from read tasks.

    `assigned` holds pairs of (preferred node id, the inputs of that node's tasks). The id "" means any node.
    """
    datasets: list[ray.data.Dataset] = [
        ray.data.read_datasource(
            SessionsDatasource(parts, columns), override_num_blocks=len(parts), num_cpus=CPUS_EACH, **_on(node)
        )
        for node, parts in assigned
    ]
    if not datasets:
        nothing: ray.data.Dataset = ray.data.from_arrow(PLAIN.empty_table().select(columns))
        return nothing
    return datasets[0].union(*datasets[1:]) if len(datasets) > 1 else datasets[0]


def _on(node: str) -> dict[str, Any]:
    """Return the arguments that make Ray prefer `node` for the tasks."""
    if not node:
        return {}
    if "label_selector" in signature(ray.data.read_datasource).parameters:
        return {"label_selector": {"ray.io/node-id": node}, "fallback_strategy": [{"label_selector": {}}]}
    return {"ray_remote_args": {"scheduling_strategy": NodeAffinitySchedulingStrategy(node, soft=True)}}


def read_in_task(part: AnyPart, columns: list[str], limits: Limits = DEFAULT_LIMITS) -> Iterator[pa.Table]:
    core: Any = ray._private.worker.global_worker.core_worker  # type: ignore[attr-defined]
    # The number of earlier attempts at this task. Ray's public `RuntimeContext` lacks it, and so do some core workers.
    attempt: Callable[[], int] | None = getattr(core, "get_current_task_attempt_number", None)
    return read(part, columns, is_retry=attempt is None or attempt() != 0, limits=limits)
