"""The Ray Data source that runs the read tasks of ``read_tasks`` on nodes near the stores.

Importing this module takes a second.
"""

from collections.abc import Iterator
from functools import partial
from inspect import signature  # noqa: TID251  # For Ray's functions.
from typing import Any, Final, NoReturn

import pyarrow as pa
import ray.data
import ray.util.client
from ray.data import Datasource, ReadTask
from ray.data.block import BlockMetadata
from ray.util.scheduling_strategies import NodeAffinitySchedulingStrategy

from trilogue.actors.protocol.errors import UsageError
from trilogue.actors.protocol.limits import DEFAULT_LIMITS, Limits
from trilogue.cluster.autoscaling import ID_LABEL, avoiding_options
from trilogue.cluster.machines import living_nodes
from trilogue.cluster.ray_support.ray_internals import private_name
from trilogue.data_tools.export.read_tasks import WITH_CALLS, AnyPart, read

CPUS_EACH: Final = 0.5
"""The CPUs reserved per read task. A task spends about half its time waiting for a store."""


class SessionsDatasource(Datasource):
    has_dataset = False

    def __init__(self, parts: list[AnyPart], columns: list[str], refusal: str = "") -> None:
        """A `refusal` is raised as `UsageError`: in the program when Ray plans an execution, or else in the task."""
        super().__init__()  # type: ignore[no-untyped-call]
        self._parts, self._columns, self._refusal = parts, columns, refusal

    def get_name(self) -> str:
        return "Sessions"

    def estimate_inmemory_data_size(self) -> int | None:
        """Return None, because the size is unknown until everything has been read."""
        # Ray asks when it creates the dataset, which works under ray://, and again when it plans an execution.
        if self.has_dataset:
            if self._refusal:
                _refuse(self._refusal)
            refuse_ray_client("execute the dataset of read_sessions")
        return None

    def get_read_tasks(self, parallelism: int, *_: Any, **__: Any) -> list[ReadTask]:
        """Return one task per partition. `parallelism` is ignored, because a session stays in order only within one task."""
        unknown = partial(BlockMetadata, num_rows=None, size_bytes=None, exec_stats=None, input_files=None)
        if self._refusal:
            return [ReadTask(partial(_refuse, self._refusal), unknown())]
        if not self._parts:
            nothing = WITH_CALLS.empty_table().select(self._columns)
            return [ReadTask(lambda: [nothing], unknown(num_rows=0), schema=nothing.schema)]
        return [ReadTask(partial(read_in_task, part, self._columns), unknown()) for part in self._parts]


def dataset(assigned: list[tuple[str, list[AnyPart]]], columns: list[str]) -> ray.data.Dataset:
    """Build a Ray dataset. `assigned` has pairs of a preferred node's id ("" for any) and the inputs of its read tasks."""
    datasets: list[ray.data.Dataset] = []
    for node, parts in assigned or [("", [])]:
        source = SessionsDatasource(parts, columns)
        blocks = len(parts) or 1
        datasets.append(ray.data.read_datasource(source, override_num_blocks=blocks, num_cpus=CPUS_EACH, **_on(node)))
        source.has_dataset = True
    return datasets[0].union(*datasets[1:]) if len(datasets) > 1 else datasets[0]


def _refuse(reason: str) -> NoReturn:
    raise UsageError(reason)


def refused_dataset(reason: str) -> ray.data.Dataset:
    """Return a dataset whose execution raises `UsageError`."""
    source = SessionsDatasource([], [], reason)
    refused: ray.data.Dataset = ray.data.read_datasource(source, override_num_blocks=1)
    source.has_dataset = True
    return refused


def refuse_ray_client(action: str) -> None:
    """Raise `UsageError` if this program is connected through Ray Client. `action` says what must be done elsewhere."""
    if ray.util.client.ray.is_connected():  # type: ignore[no-untyped-call]
        raise UsageError(
            f"Ray Data cannot run in a program that is connected through ray://: {action} inside a @ray.remote function, or "
            "run the program with `ray job submit`"
        )


def _on(node: str) -> dict[str, Any]:
    if not node:
        return {}
    if "label_selector" in signature(ray.data.read_datasource).parameters:
        # With a selector for this node's id, a task that needs a new node would fail instead of getting one.
        others = sorted(one.node_id for one in living_nodes() if one.node_id != node)
        return avoiding_options({ID_LABEL: others}) if others else {}
    return {"ray_remote_args": {"scheduling_strategy": NodeAffinitySchedulingStrategy(node, soft=True)}}


def read_in_task(part: AnyPart, columns: list[str], limits: Limits = DEFAULT_LIMITS) -> Iterator[pa.Table]:
    return read(part, columns, is_retry=_may_be_retry(), limits=limits)


def _may_be_retry() -> bool:
    """Return false only if this is certainly the task's first attempt. Ray has no public API for that."""
    loss = "a dataset fails if messages are removed while it is read"
    attempt = private_name("ray._private.worker", "global_worker.core_worker.get_current_task_attempt_number", loss)
    return attempt is None or bool(attempt())
