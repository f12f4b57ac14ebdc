"""A step owns the Ray work that it starts. The tasks write what they do to a file."""

import asyncio
import contextlib
import gc
import os
import sys
import time
from collections import Counter
from dataclasses import dataclass
from pathlib import Path

import pytest
import ray
from ray.experimental import internal_kv

from local_system.waiting import eventually
from trilogue import App, CallFailed, Context, RetryPolicy, SyncClient, launch, retried

pytestmark = [pytest.mark.part("programs"), pytest.mark.environments("lowest")]

DEADLINE_S = 120
app = App("ray-steps")
given = {}


def remote_code():
    """Define the code locally, so that Ray sends it by value."""

    def note(path, word):
        with open(path, "a") as file:
            print(word, file=file)

    def work(path, pause_s=0.02):
        try:
            note(path, "begin")
            while not Path(f"{path}.go").exists():
                time.sleep(pause_s)
        finally:
            time.sleep(0.3)  # A compensation that did not wait would come first.
            note(path, "end")

    class Service:
        async def work(self, path):
            try:
                note(path, "begin")
                await asyncio.Event().wait()
            finally:
                note(path, "end")

    class Blocking:
        def work(self, path):
            work(path)

    class Refused(LookupError):
        pass

    def refuse():
        error = Refused("not a table")
        error.line = 7
        raise error

    def count():
        yield 1

    def give_up():
        raise asyncio.CancelledError

    return note, Refused, *map(ray.remote, (note, work, refuse, count, give_up, Service, Blocking))


note, Refused, note_task, task, refuse, count, give_up, Service, Blocking = remote_code()


def nested_code():
    @ray.remote(num_cpus=0)
    def nested(path, depth, lingers_s):
        """After its cancellation, the innermost task continues until it sees the compensation, or for `lingers_s`."""
        if depth:
            return ray.get(nested.remote(path, depth - 1, lingers_s))
        try:
            note(path, "begin")
            while True:
                time.sleep(0.02)
        except KeyboardInterrupt:
            end_s = time.monotonic() + lingers_s
            while "undo" not in Path(path).read_text() and time.monotonic() < end_s:
                time.sleep(0.02)
            note(path, "end")

    @ray.remote
    def call(actor, path):
        return ray.get(actor.work.remote(path))

    @ray.remote
    def clean_up(path):
        try:
            ray.get(task.remote(path))
        finally:
            note_task.options(num_cpus=2).remote(path, "unlocked")

    @ray.remote(runtime_env={"env_vars": {"NEEDS_A_NEW_PROCESS": "1"}}, max_calls=1)
    def inspect_process(depth):
        below = ray.get(inspect_process.remote(depth - 1)) if depth else []
        return [("trilogue" in sys.modules, os.environ["NEEDS_A_NEW_PROCESS"]), *below]

    @ray.remote
    class Delegating:
        async def work(self, path):
            return await nested.remote(path, 0, 2)

    return nested, call, clean_up, inspect_process, Delegating


nested, call, clean_up, inspect_process, Delegating = nested_code()


def recursive_code():
    """Return new tasks, of which Ray's head knows nothing yet."""

    @ray.remote
    def even(levels):
        return [odd.remote(levels - 1), even.options(name="again").remote(levels - 1)] if levels else []

    @ray.remote
    def odd(levels):
        return [even.remote(levels - 1)] if levels else []

    return even


def walk(root):
    """Return the number of tasks in the tree."""
    level, size = [root], 0
    while level:
        size += len(level)
        level = [child for children in ray.get(level) for child in children]
    return size


def exported_functions():
    prefix = f"RemoteFunction:{ray.get_runtime_context().get_job_id()}".encode()
    return len(internal_kv._internal_kv_list(prefix, namespace=b"fun"))


SCRIPT = """
import ray

def names():
    context = ray.get_runtime_context()
    return [context.get_task_name(), context.get_task_function_name()]

def arguments(first, /, second=2, *rest, third=3, **others):
    return [first, second, [*rest], third, others]

def two(first, second):
    pass

def flaky(path):
    with open(path, "a+") as file:
        print("try", file=file, flush=True)
        file.seek(0)
        tries = len(file.readlines())
    raise (KeyError if tries < 3 else ValueError)(tries)

def items():
    yield 1
    yield 2

def returns_a_generator():
    return items()
"""
script = {"__name__": "__main__"}
exec(compile(SCRIPT, "program.py", "exec"), script)
USES = {
    "names": lambda _: ray.get(ray.remote(script["names"]).remote()),
    "own name": lambda _: ray.get(ray.remote(script["names"]).options(name="mine").remote()),
    "arguments": lambda _: ray.get(ray.remote(script["arguments"]).remote(1, ray.put(5), 6, fourth=4)),
    "missing argument": lambda _: ray.remote(script["two"]).remote(1),
    "unknown argument": lambda _: ray.remote(script["two"]).remote(1, 2, third=3),
    "retries": lambda path: ray.get(ray.remote(max_retries=5, retry_exceptions=[KeyError])(script["flaky"]).remote(path)),
    "no result": lambda _: ray.remote(num_returns=0)(script["names"]).remote(),
    "generator": lambda _: ray.get([*ray.remote(script["items"]).remote()]),
    "generator of two results": lambda _: ray.get(ray.remote(num_returns=2)(script["items"]).remote()),
    "returned generator": lambda _: ray.get(ray.remote(num_returns=2)(script["returns_a_generator"]).remote()),
}


def outcome_of(use, path):
    try:
        return repr(USES[use](path))
    except (TypeError, ValueError) as error:
        return repr(getattr(error, "cause", error))


async def awaited(path):
    return await task.remote(path)


def with_clean_up(path):
    try:
        ray.get(task.remote(path))
    finally:
        note_task.remote(path, "unlocked")


def persistent(path):
    while True:
        with contextlib.suppress(Exception):
            return ray.get(task.remote(path))


STEPS = {
    "task": task.remote,
    "several results": task.options(num_returns=2).remote,
    "in a thread": lambda path: [ray.get(task.remote(path)) for _ in range(3)],
    "in a coroutine": awaited,
    "actor": lambda path: given["actor"].work.remote(path),
    "blocked": lambda path: task.remote(path, 3600),
    "impatient": lambda path: ray.get([task.remote(path), wait_for(Path(path), "begin")][0], timeout=0.1),
    "persistent": persistent,
    "clean-up": with_clean_up,
    "given": lambda path: note(path, "waits") or given["reference"],
    "subtask": lambda path: nested.remote(path, 1, 2),
    "deep subtask": lambda path: nested.remote(path, 3, 2),
    "stubborn subtask": lambda path: nested.remote(path, 2, 3600),
    "task's actor call": lambda path: call.remote(given["actor"], path),
    "task's clean-up": clean_up.remote,
    "gives up": lambda _: give_up.remote(),
    "gives up in a thread": lambda _: ray.get(give_up.remote()),
    "gives up in a list": lambda _: [give_up.remote()],
    "inspect": lambda _: inspect_process.remote(1),
    "pair": lambda _: ray.remote(num_returns=2)(lambda: (1, "two")).remote(),
    "generator": lambda _: count.remote(),
    "given function": lambda _: given["function"](),
    "one fails": lambda path: [task.remote(path), wait_for(Path(path), "begin") or refuse.remote()],
}


@app.actor
@dataclass
class Job:
    async def run(self, ctx: Context, step: str, path: str, width: int = 1) -> list:
        try:
            return await asyncio.gather(*(ctx.once(f"work {k}", STEPS[step], path) for k in range(width)))
        except asyncio.CancelledError:
            await ctx.once("undo", note, path, "undo")
            raise

    async def hurry(self, ctx: Context, path: str) -> None:
        await ctx.once("work", task.options(num_cpus=2).remote, path, retry=RetryPolicy(attempts=2, timeout_s=0.5))

    @retried(RetryPolicy(attempts=2, first_delay_s=0.001))
    async def fail_beside(self, ctx: Context, step: str, path: str) -> None:
        def fail(attempt):
            eventually(lambda: Path(path).read_text().count("begin") == attempt, DEADLINE_S, "the work has begun")
            raise ConnectionError

        work = asyncio.ensure_future(ctx.once("work", STEPS[step], path))
        try:
            await ctx.once("fail", fail, ctx.attempt)
        finally:
            work.cancel()

    @retried(RetryPolicy(attempts=1))
    async def parse(self, ctx: Context) -> None:
        try:
            await ctx.once("parse", refuse.remote)
        except Refused as error:
            given["seen"].append((error.line, isinstance(error, ray.exceptions.RayTaskError), type(error.cause)))
            await ctx.receive("correction")
            raise


@pytest.fixture(scope="module")
def client(users_ray, tmp_path_factory):
    with launch(in_process=True, data=tmp_path_factory.mktemp("data"), allow_tmpfs=True), app.start(), SyncClient() as client:
        yield client


@pytest.fixture
def job(client, request):
    yield client.actor(Job, request.node.name)
    given.clear()


@pytest.fixture
def trace(tmp_path):
    (path := tmp_path / "trace").touch()
    yield path
    Path(f"{path}.go").touch()


def wait_for(trace, word):
    eventually(lambda: word in trace.read_text(), DEADLINE_S, trace.read_text)


def stopped(job, step, trace, width=1, after="begin"):
    """Stop a call once its work has begun, and return the trace at the call's end."""
    handle = job.run.start(step, str(trace), width)
    wait_for(trace, after)
    assert handle.cancel(running=True)
    with pytest.raises(CallFailed, match="stopped"):
        handle.result()
    return trace.read_text().split()


def assert_all_cpus_are_free(trace):
    ray.get(note_task.options(num_cpus=2).remote(trace, ""), timeout=DEADLINE_S)


@pytest.mark.parametrize("step", ["task", "several results", "in a thread", "persistent", "in a coroutine", "actor"])
def test_a_stop_cancels_the_work_and_the_compensation_waits_for_its_end(job, step, trace):
    given["actor"] = step == "actor" and Service.remote()
    assert stopped(job, step, trace) == ["begin", "end", "undo"]


def test_a_compensation_waits_for_an_actor_s_method_that_cannot_be_interrupted(job, trace):
    given["actor"] = Blocking.remote()
    handle = job.run.start("actor", str(trace))
    wait_for(trace, "begin")
    assert handle.cancel(running=True)
    Path(f"{trace}.go").touch()
    wait_for(trace, "undo")
    assert trace.read_text().split() == ["begin", "end", "undo"]


def test_no_queued_task_begins_after_the_compensation(job, trace):
    words = stopped(job, "task", trace, width=12)
    assert_all_cpus_are_free(trace)
    assert (words[-1], trace.read_text().split()) == ("undo", words)


@pytest.mark.parametrize("step", ["subtask", "deep subtask"])
def test_a_compensation_waits_for_subtasks(job, step, trace):
    assert stopped(job, step, trace) == ["begin", "end", "undo"]


def test_a_compensation_waits_for_the_subtask_of_an_actor_s_method(job, trace):
    given["actor"] = Delegating.remote()
    assert stopped(job, "actor", trace) == ["begin", "end", "undo"]


def test_an_actor_that_is_busy_with_other_calls_does_not_hold_up_the_compensation(job, trace, caplog):
    given["actor"] = Blocking.remote()
    handle = job.run.start("actor", str(trace))
    wait_for(trace, "begin")
    given["other call"] = given["actor"].work.remote(f"{trace}.other")
    assert handle.cancel(running=True)
    Path(f"{trace}.go").touch()
    wait_for(trace, "undo")
    assert trace.read_text().split() == ["begin", "end", "undo"]
    assert "too busy to tell" in caplog.text


def test_a_subtask_that_ignores_its_cancellation_is_killed_before_the_tasks_above_it(job, trace, caplog):
    assert stopped(job, "stubborn subtask", trace) == ["begin", "undo"]
    time.sleep(1)  # A subtask that had survived would write now.
    assert trace.read_text().split() == ["begin", "undo"]
    assert "is killed" not in caplog.text


def test_tasks_and_subtasks_keep_their_options_and_need_no_trilogue(job):
    [processes] = job.run("inspect", "")
    assert [*map(tuple, processes)] == [(False, "1")] * 2


def in_a_step(job, function):
    given["function"] = function
    [result] = job.run.options(timeout_s=DEADLINE_S)("given function", "")
    return result


@pytest.mark.parametrize("use", USES)
def test_a_task_behaves_in_a_step_as_it_does_outside(job, use, tmp_path):
    assert in_a_step(job, lambda: outcome_of(use, tmp_path / "inside")) == outcome_of(use, tmp_path / "outside")


def test_recursive_tasks_add_one_function_each_to_ray_s_head_however_many_steps_and_workers_run_them(job):
    even, before = recursive_code(), exported_functions()
    for _ in range(2):
        given["task"] = ray.cloudpickle.loads(ray.cloudpickle.dumps(even))  # Each worker has its own copy.
        assert [in_a_step(job, lambda: walk(given["task"].remote(5))) for _ in range(2)] == [32, 32]
    assert exported_functions() - before == 2


def test_a_task_that_a_step_has_submitted_carries_nothing_of_that_to_other_processes(job):
    even = recursive_code()
    in_a_step(job, lambda: walk(even.remote(0)))
    assert b"run_and_wait" not in ray.cloudpickle.dumps(even)


@pytest.mark.parametrize("max_calls", [1, 2])
def test_max_calls_counts_the_runs_for_steps_and_for_other_code_together(job, max_calls):
    # The environment gives these tasks a process of their own.
    process = ray.remote(max_calls=max_calls, runtime_env={"env_vars": {"MAX_CALLS": str(max_calls)}})(lambda: os.getpid())

    def run():
        return ray.get(process.remote())

    assert max(Counter([in_a_step(job, run), run(), in_a_step(job, run)]).values()) <= max_calls


def test_the_subtask_of_a_task_with_max_calls_is_cancelled(job, trace):
    parent = ray.remote(max_calls=2)(lambda path: ray.get(task.remote(path)))
    given["function"] = lambda: parent.remote(str(trace))
    stopped(job, "given function", trace)
    wait_for(trace, "end")


def test_a_compensation_waits_for_a_task_s_actor_call(job, trace):
    given["actor"] = Blocking.remote()
    handle = job.run.start("task's actor call", str(trace))
    wait_for(trace, "begin")
    assert handle.cancel(running=True)
    time.sleep(2)  # A compensation that did not wait would run now.
    Path(f"{trace}.go").touch()
    wait_for(trace, "undo")
    assert trace.read_text().split() == ["begin", "end", "undo"]


def test_a_compensation_waits_for_a_task_s_clean_up(job, trace):
    assert stopped(job, "task's clean-up", trace) == ["begin", "end", "unlocked", "undo"]


@pytest.mark.parametrize("step", ["gives up", "gives up in a thread", "gives up in a list"])
def test_a_task_s_own_cancelled_error_is_no_stop(job, step, trace):
    with pytest.raises(ray.exceptions.RayError, match="although the step was not cancelled"):
        job.run(step, str(trace))
    assert trace.read_text() == ""


def test_a_task_that_ignores_its_cancellation_is_killed(job, trace, caplog):
    assert stopped(job, "blocked", trace) == ["begin", "undo"]
    assert "a Ray task of step 'work 0' is killed" in caplog.text
    assert_all_cpus_are_free(trace)


def test_a_step_s_own_clean_up_is_not_cancelled(job, trace):
    assert stopped(job, "clean-up", trace) == ["begin", "end", "unlocked", "undo"]


def test_work_that_the_step_only_awaits_is_not_cancelled(job, trace):
    given["reference"] = task.remote(str(trace))
    assert "end" not in stopped(job, "given", trace, after="waits")
    Path(f"{trace}.go").touch()
    assert ray.get(given["reference"], timeout=DEADLINE_S) is None


def test_a_timeout_cancels_the_task(job, trace):
    with pytest.raises(TimeoutError):
        job.hurry(str(trace))
    assert_all_cpus_are_free(trace)


def test_so_does_a_timeout_within_the_step(job, trace):
    with pytest.raises(TimeoutError):
        job.run("impatient", str(trace))
    wait_for(trace, "end")


@pytest.mark.parametrize("step", ["task", "in a thread"])
def test_each_failed_attempt_cancels_its_work_and_the_retry_waits_for_that_end(job, step, trace):
    with pytest.raises(ConnectionError):
        job.fail_beside.options(timeout_s=DEADLINE_S)(step, str(trace))
    eventually(lambda: trace.read_text().count("end") == 2, DEADLINE_S, trace.read_text)
    assert trace.read_text().split() == ["begin", "end"] * 2


def test_several_results_arrive_as_a_list_and_one_failure_cancels_the_others(job, trace):
    assert job.run("pair", "") == [[1, "two"]]
    with pytest.raises(Refused):
        job.run("one fails", str(trace))
    wait_for(trace, "end")


def test_a_generator_gets_advice(job):
    with pytest.raises(CallFailed, match=r"'work 0' is a Ray generator.*return a list"):
        job.run("generator", "")


def test_a_task_s_error_keeps_its_classes_and_attributes_in_a_replay_and_for_the_caller(job, client):
    given["seen"] = []
    handle = job.parse.start()
    eventually(lambda: app.calls(client, status="suspended"), DEADLINE_S, "the call is suspended")
    gc.collect()  # Ray has created a class for this one error, which another worker would lack.
    handle.signal("correction")
    with pytest.raises(Refused, match="not a table") as raised:
        handle.result()
    assert given["seen"] == [(7, True, Refused)] * 2
    assert (raised.value.line, isinstance(raised.value, ray.exceptions.RayTaskError)) == (7, True)
