"""Workers as Ray actors: they are restarted and replaced, and no event takes effect twice."""

import os
import signal
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest

from local_system.waiting import eventually
from trilogue import App, SyncClient
from trilogue.client import LaunchError
from trilogue.client.sync import with_client
from trilogue.durable.management import group_status

pytestmark = [pytest.mark.part("programs"), pytest.mark.environments("lowest")]

DEADLINE_S = 600.0


def counter(code: str) -> App:
    app = App("on-ray")

    @app.on("on-ray-*")
    async def count(event: Any, ctx: Any) -> None:
        import ray

        from trilogue import Context  # The worker imports it.

        assert isinstance(ctx, Context)
        one = await ctx.once("task", ray.put, 1)  # A step may return a Ray object reference.
        ctx.state.update(count=ctx.state.get("count", 0) + one, code=code, colour=os.environ.get("COLOUR"))

    return app


@pytest.mark.guarantee("G5")
def test_handler_states_survive_a_worker_kill_and_a_deployment_of_new_code(system: Any) -> None:
    old, new, sessions = counter("old"), counter("new"), [f"on-ray-{k}" for k in range(8)]

    def workers() -> set[str]:
        return set(with_client(client, lambda one: group_status.status(one, "on-ray"))["workers"])

    def states() -> list[Any]:
        acks = [client.send(session, b"") for session in sessions]
        return [old.state(client, ack.session, after=ack, timeout_s=DEADLINE_S) for ack in acks]

    with SyncClient("alice") as client, ThreadPoolExecutor(1) as thread, old.start(workers=2, num_cpus=1) as first:
        waiting = thread.submit(first.wait)
        assert states() == [{"count": 1, "code": "old", "colour": None}] * 8
        killed = min(workers())
        os.kill(int(killed.rpartition(":")[2]), signal.SIGKILL)
        assert {state["count"] for state in states()} == {2}
        eventually(lambda: len(workers() - {killed}) == 2, DEADLINE_S, "Ray restarts the worker")
        assert not waiting.done()
        with new.start(workers=1, num_cpus=1, runtime_env={"env_vars": {"COLOUR": "blue"}}):
            waiting.result(DEADLINE_S)
            with pytest.raises(LaunchError, match="cannot start"):
                unloadable().start(workers=1)
            assert states() == [{"count": 3, "code": "new", "colour": "blue"}] * 8
        eventually(lambda: not workers(), DEADLINE_S, "all workers have exited")


def unloadable() -> App:
    """Return an app that needs a module which no node has."""

    class Missing:
        def __reduce__(self) -> Any:
            return __import__, ("a_module_that_is_not_there",)

    app, missing = App("on-ray"), Missing()
    app.on("on-ray-*")(lambda event, ctx: missing)
    return app


def test_rerunning_a_notebook_cell_replaces_its_worker_only_if_the_code_changed(system: Any) -> None:
    def cell(version: str) -> App:
        app = App("notebook")
        app.on("notebook-*")(lambda event, ctx: ctx.state.update(by=version))
        return app

    def versions() -> set[str]:
        acks = [client.send(f"notebook-{k}", b"") for k in range(8)]
        return {cell("").state(client, ack.session, after=ack)["by"] for ack in acks}

    with SyncClient("alice") as client, cell("old").start() as old, cell("new").start():
        assert versions() == {"new"}
        old.wait()
        cell("new").start().stop()
        assert versions() == {"new"}
