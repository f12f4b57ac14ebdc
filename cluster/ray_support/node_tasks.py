"""Runs a short Ray task on given nodes, and waits for their answers.

Only Ray says that a node is dead. A living node that is slow, or whose task has failed, has just not answered yet: it runs
nothing of a job until it has installed the job's `runtime_env`. A task that Ray could not run there is submitted again, so it
must be safe to repeat.

A *needed* node is waited for until it answers or dies, and a line says why. It has as long as Ray gives it for the
installation, plus the time in which Ray notices a lost machine, so our limit only covers a node that hangs. Any other node has
`machine_answer_ms`.
"""

import time
from collections.abc import Callable, Collection, Iterable, Mapping
from typing import Any, Final

from trilogue.actors.protocol.errors import DataError, LaunchError
from trilogue.actors.protocol.limits import DEFAULT_LIMITS
from trilogue.client.connection.ray_calls import call_ray
from trilogue.cluster.config.placement import RayNode
from trilogue.cluster.ray_support.runtime_envs import INSTALLING, setup_failure, setup_s_of
from trilogue.cluster.terminal import one_line, write_lines

LOOK_S: Final = 2.0
QUIET_S: Final = 10.0
"""An ordinary answer takes less, and needs no explanation."""
REMINDER_S: Final = 60.0


def setup_s(own: Mapping[str, Any] | None = None) -> float:
    """Like `setup_s_of`, for a task or an actor of this process. `own` is its option `runtime_env`."""
    import ray

    return setup_s_of({**ray.get_runtime_context().runtime_env, **(own or {})})


class NodeTasks[Result]:
    """One run of `task` on each of `nodes`. `results` has the answers so far. `options` are Ray's."""

    def __init__(
        self, nodes: Iterable[RayNode], task: Callable[..., Result], arguments: tuple[object, ...] = (), **options: Any
    ) -> None:
        import ray

        self._remote: Any = ray.remote(num_cpus=0, max_retries=0, **options)(task)
        self._arguments = arguments
        self._setup_s = setup_s(options.get("runtime_env"))
        self._began_s = time.monotonic()
        self._calls: dict[Any, RayNode] = {}
        self._errors: dict[RayNode, Exception] = {}
        self.results: dict[RayNode, Result] = {}
        for node in nodes:
            self._submit(node)

    def _submit(self, node: RayNode) -> None:
        from ray.util.scheduling_strategies import NodeAffinitySchedulingStrategy

        affinity = NodeAffinitySchedulingStrategy(node_id=node.node_id, soft=False)
        self._calls[self._remote.options(scheduling_strategy=affinity).remote(*self._arguments)] = node

    def collect(self, timeout_s: float) -> None:
        """Wait until all tasks have ended, or for `timeout_s`.

        Re-raises a task's `DataError`, and raises `LaunchError` for any other error in a task.
        """
        import ray

        done, _ = ray.wait([*self._calls], num_returns=len(self._calls), timeout=timeout_s) if self._calls else ([], [])
        for call in done:
            node = self._calls.pop(call)
            try:
                self.results[node] = ray.get(call)
            except ray.exceptions.RayTaskError as error:
                if isinstance(error.cause, DataError):
                    raise type(error.cause)(f"on {node.host}: {error.cause}") from None
                raise LaunchError(f"{node.host} cannot run trilogue: {one_line(error)}; install it on every machine") from None
            except ray.exceptions.RayError as error:
                self._errors[node] = error

    @property
    def is_installing(self) -> bool:
        """Whether a task has not ended yet, and Ray still allows its node time for the `runtime_env`."""
        return bool(self._calls) and time.monotonic() - self._began_s < self._setup_s

    def why_silent(self, node: RayNode) -> str:
        """Return why the node has not answered, as a clause that follows its name."""
        import ray

        error = self._errors.get(node)
        if isinstance(error, ray.exceptions.RuntimeEnvSetupError):
            return setup_failure(error)
        if error is not None:
            return f"cannot run a task ({one_line(error)})"
        return INSTALLING if self.is_installing else "is alive according to Ray, but has not answered"

    def wait(self, needed: Callable[[Mapping[RayNode, Result]], Collection[str]]) -> None:
        """Wait for the needed nodes. `needed` returns the machines that must answer, given the answers so far.

        Raises the errors of `collect`, and `LaunchError` if a needed node lives but cannot answer.
        """
        line_due_s = QUIET_S
        while True:
            self.collect(LOOK_S)
            if not self._calls and not self._errors:
                return
            self._forget_dead_nodes()
            waited_s = time.monotonic() - self._began_s
            hosts = needed(self.results)
            silent = sorted(node for node in (*self._calls.values(), *self._errors) if node.host in hosts)
            if not silent and (not self._calls or waited_s >= DEFAULT_LIMITS.machine_answer_ms / 1000):
                return
            for node in silent:
                self._check(node, waited_s)
            if silent and waited_s >= line_due_s:
                line_due_s = waited_s + REMINDER_S
                write_lines(*(f"trilogue: waiting for {one.host}, which {self.why_silent(one)}" for one in silent), stderr=True)
            self._repeat([node for node in silent if node in self._errors])

    def _forget_dead_nodes(self) -> None:
        import ray

        listed: Any = call_ray(ray.nodes)
        alive = {node["NodeID"] for node in listed if node["Alive"]}
        self._calls = {call: node for call, node in self._calls.items() if node.node_id in alive}
        self._errors = {node: error for node, error in self._errors.items() if node.node_id in alive}

    def _check(self, node: RayNode, waited_s: float) -> None:
        import ray

        problem = f"{node.host} {self.why_silent(node)}"
        if isinstance(self._errors.get(node), ray.exceptions.RuntimeEnvSetupError):
            raise LaunchError(problem)
        if waited_s >= self._setup_s + DEFAULT_LIMITS.ray_notice_ms / 1000:
            raise LaunchError(f"after {waited_s:.0f} s, {problem}: restart or stop its Ray node, and try again")

    def _repeat(self, failed: list[RayNode]) -> None:
        if failed:
            time.sleep(LOOK_S)
        for node in failed:
            del self._errors[node]
            self._submit(node)


def wait_until_installed(nodes: Collection[RayNode], runtime_env: Mapping[str, Any] | None = None) -> None:
    """Wait until the nodes have installed the job's environment together with `runtime_env`, or are dead.

    It takes no time if there is nothing to install. Raises `LaunchError`.
    """
    if setup_s(runtime_env):
        NodeTasks(nodes, lambda: None, runtime_env=runtime_env).wait(lambda _: {node.host for node in nodes})
