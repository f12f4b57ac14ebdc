"""A release of Ray with other internals may cost a step the ownership of its work, but never its result."""

import asyncio
import functools
import sys
from types import FunctionType, ModuleType, SimpleNamespace

import pytest

from trilogue.cluster.steps import ray_steps
from trilogue.durable.replay.step_runs import StepRun, WithOwnVariables

pytestmark = pytest.mark.real_clock  # The thread that follows cancelled work sleeps in real time.


class Reference:
    pass


def passing_on(module, function):
    """Return a wrapper whose frame belongs to this module. It calls a function, or the method with this name."""

    def wrapper(self):
        return getattr(self, function)() if isinstance(function, str) else function(self)

    return FunctionType(wrapper.__code__, {"__name__": module}, closure=wrapper.__closure__)


def install_ray(
    monkeypatch,
    *,
    method="_remote",
    tasks_module="remote_function",
    frames=("ray.remote_function",),
    attributes=("_function", "_is_cross_language"),
):
    """Make `import ray` give a stand-in. A task's submission passes through `frames`, from the innermost on."""

    def submitter(name, frames):
        remote = name
        for module in frames:
            remote = passing_on(module, remote)
        return type("Submitter", (), {name: lambda _: Reference(), "remote": remote, **dict.fromkeys(attributes, True)})

    ray = ModuleType("ray")
    ray.task, ray.method = submitter(method, frames)(), submitter("_remote", ["ray.actor"])()
    setattr(ray, tasks_module, SimpleNamespace(RemoteFunction=type(ray.task)))
    ray.actor = SimpleNamespace(ActorMethod=type(ray.method))
    ray.ObjectRef, ray.ObjectRefGenerator = Reference, type("Generator", (), {})
    ray.cancelled = []
    ray.cancel = lambda reference, force: ray.cancelled.append(reference)
    ray.is_initialized = lambda: True
    ray.wait = lambda references, **_: ([one for one in references if one in ray.cancelled], [])
    monkeypatch.setitem(sys.modules, "ray", ray)
    for name in "_prepare_for_ray", "_warn_once":  # Each process does these only once.
        monkeypatch.setattr(ray_steps, name, functools.cache(getattr(ray_steps, name).__wrapped__))
    return ray


def cancelled_by_a_step(ray):
    """Run a step that returns, and one that times out. Return which kinds of work the latter has cancelled."""
    run, kinds = StepRun("work", None), {}

    async def work(error=None):
        kinds.update({ray.task.remote(): "task", ray.method.remote(): "actor call"})
        if error is not None:
            raise error
        return "result"

    async def steps():
        assert await WithOwnVariables(ray_steps.own_ray_work(run, work())) == "result"
        with pytest.raises(TimeoutError):
            await WithOwnVariables(ray_steps.own_ray_work(run, work(TimeoutError())))

    asyncio.run(steps())
    for ended in [*run.leftovers]:
        ended.result(60)
    return {kinds[one] for one in ray.cancelled}


@pytest.mark.parametrize("frames", [1, 2])
def test_a_step_owns_its_work_however_many_frames_the_submitting_module_has(monkeypatch, caplog, frames):
    ray = install_ray(monkeypatch, frames=["ray.remote_function"] * frames)
    assert (cancelled_by_a_step(ray), caplog.messages) == ({"task", "actor call"}, [])


def test_tasks_that_cannot_be_wrapped_cost_only_the_wait_for_subtasks_and_one_warning(monkeypatch, caplog):
    assert cancelled_by_a_step(install_ray(monkeypatch, attributes=())) == {"task", "actor call"}
    [warning] = caplog.messages
    assert "may leave its subtasks running" in warning


def test_ray_client_gets_one_warning(monkeypatch, caplog):
    monkeypatch.setitem(sys.modules, "ray.util.client", SimpleNamespace(ray=SimpleNamespace(is_connected=lambda: True)))
    cancelled_by_a_step(install_ray(monkeypatch))
    [warning] = caplog.messages
    assert "through Ray Client" in warning


def test_the_work_of_a_library_is_not_owned_and_needs_no_warning(monkeypatch, caplog):
    ray = install_ray(monkeypatch, frames=["ray.remote_function", "ray.data._internal.execution"])
    assert (cancelled_by_a_step(ray), caplog.messages) == ({"actor call"}, [])


@pytest.mark.parametrize(
    ("change", "reason"),
    [
        ({"method": "_submit"}, "RemoteFunction._remote"),
        ({"tasks_module": "tasks"}, "RemoteFunction._remote"),
        ({"frames": ["ray.remote_function", "ray._private.hooks"]}, "ray._private.hooks"),
        ({"frames": ["ray._private.hooks", "ray.remote_function"]}, "ray._private.hooks"),
    ],
    ids=["renamed method", "renamed module", "outer frame", "inner frame"],
)
def test_other_internals_cost_only_the_cancelling_of_that_kind_of_work_and_one_warning(monkeypatch, caplog, change, reason):
    assert cancelled_by_a_step(install_ray(monkeypatch, **change)) == {"actor call"}
    [warning] = caplog.messages
    assert "may leave its tasks running" in warning
    assert reason in warning
