"""A step owns its requests to Ray Serve. The handlers write what they do to a file."""

import asyncio
import contextlib
import time
from dataclasses import dataclass
from pathlib import Path

import pytest
import ray

from local_system.waiting import eventually
from trilogue import App, CallFailed, Context, SyncClient, launch

pytestmark = pytest.mark.part("programs")

serve = pytest.importorskip("ray.serve", reason="the extra `serve` of Ray is missing", exc_type=ImportError)
DEADLINE_S = 120
app = App("serve-steps")
given = {}


def remote_code():
    """Define the code locally, so that Ray sends it by value."""

    def note(path, word):
        with open(path, "a") as file:
            print(word, file=file)

    def linger(path):
        """Give a compensation that does not wait the time to come first."""
        end_s = time.monotonic() + 2
        while "undo" not in Path(path).read_text() and time.monotonic() < end_s:
            time.sleep(0.02)

    @serve.deployment(max_ongoing_requests=1, ray_actor_options={"num_cpus": 0})
    class Model:
        async def waits(self, path):
            try:
                note(path, "begin")
                await asyncio.Event().wait()
            finally:
                await asyncio.to_thread(linger, path)
                note(path, "end")

        async def streams(self, path):
            yield 1
            await self.waits(path)

        async def blocks(self, path):
            self.plain(path)

        def plain(self, path):
            note(path, "begin")
            while not Path(f"{path}.go").exists():
                time.sleep(0.02)
            linger(path)
            note(path, "end")

        async def gives_up(self, _path):
            raise asyncio.CancelledError

        async def echo(self, path):
            note(path, "echo")
            return 7

    return note, Model


note, Model = remote_code()


async def streamed(path):
    return [one async for one in given["handle"].options(stream=True).streams.remote(path)]


async def by_timeout(response):
    async with asyncio.timeout(0.2):
        await response


async def by_cancelling_a_task(response):
    task = asyncio.ensure_future(response)
    await asyncio.wait([task], timeout=0.2)
    task.cancel()
    await asyncio.wait([task])


async def by_cancelling_it(response):
    response.cancel()


WAYS_TO_GIVE_UP = {
    "timeout": by_timeout,
    "wait_for": lambda response: asyncio.wait_for(response, 0.2),
    "cancelled task": by_cancelling_a_task,
    "cancel": by_cancelling_it,
}


async def free_the_replica(path):
    """Return once the requests that were queued before have had their turn."""
    Path(f"{path}.go").touch()
    await given["handle"].echo.remote(f"{path}.last")


async def gives_up(path, way, is_clean_up):
    if is_clean_up:
        with contextlib.suppress(asyncio.CancelledError):
            note(path, "waits")
            await asyncio.Event().wait()
    with contextlib.suppress(TimeoutError):
        await WAYS_TO_GIVE_UP[way](given["handle"].echo.remote(path))
    await free_the_replica(path)


async def cleans_up_slowly(path):
    try:
        response = given["handle"].echo.remote(path)
        note(path, "waits")
        await response
    finally:
        await free_the_replica(path)


def step_of(name):
    others = {"in a thread": lambda path: given["handle"].waits.remote(path).result(), "streams": streamed}
    return others.get(name) or getattr(given["handle"], name).remote


@app.actor
@dataclass
class Job:
    async def run(self, ctx: Context, step: str, path: str, width: int = 1) -> list:
        try:
            return await asyncio.gather(*(ctx.once(f"work {k}", step_of(step), path) for k in range(width)))
        except asyncio.CancelledError:
            await ctx.once("undo", note, path, "undo")
            raise

    async def give_up(self, ctx: Context, path: str, way: str, is_clean_up: bool = False) -> None:
        await ctx.once("work", gives_up, path, way, is_clean_up)

    async def clean_up_slowly(self, ctx: Context, path: str) -> None:
        await ctx.once("work", cleans_up_slowly, path)


@pytest.fixture(scope="module")
def client(users_ray, tmp_path_factory):
    serve.start(proxy_location="Disabled")
    try:
        given["handle"] = serve.run(Model.bind(), route_prefix=None)
        data = tmp_path_factory.mktemp("data")
        with launch(in_process=True, data=data, allow_tmpfs=True), app.start(), SyncClient() as client:
            yield client
    finally:
        given.clear()
        serve.shutdown()


@pytest.fixture
def job(client, request):
    return client.actor(Job, request.node.name)


@pytest.fixture
def trace(tmp_path):
    (path := tmp_path / "trace").touch()
    return path


def stopped(job, step, trace, width=1):
    """Stop a call once its request has begun, and return the trace after the replica has become free."""
    handle = job.run.start(step, str(trace), width)
    eventually(trace.read_text, DEADLINE_S, "the request has begun")
    assert handle.cancel(running=True)
    Path(f"{trace}.go").touch()
    with pytest.raises(CallFailed, match="stopped"):
        handle.result()
    words = trace.read_text().split()
    given["handle"].echo.remote(str(trace)).result(timeout_s=DEADLINE_S)
    assert trace.read_text().split() == [*words, "echo"]
    return words


@pytest.mark.parametrize("step", ["waits", "in a thread", "streams", "blocks", "plain"])
def test_a_compensation_waits_for_the_end_of_the_handler(job, step, trace, caplog):
    assert stopped(job, step, trace) == ["begin", "end", "undo"]
    assert [one.message for one in caplog.records if one.name.startswith("trilogue.cluster")] == []


def test_a_queued_request_never_begins(job, trace):
    assert stopped(job, "waits", trace, width=4) == ["begin", "end", "undo"]


@pytest.fixture
def busy_replica(client, trace):
    """Keep the only replica busy until a step frees it."""
    response = given["handle"].plain.remote(str(trace))
    eventually(trace.read_text, DEADLINE_S, "the replica is busy")
    yield
    Path(f"{trace}.go").touch()
    response.result(timeout_s=DEADLINE_S)


def stop_when_it_waits(handle, trace):
    eventually(lambda: "waits" in trace.read_text(), DEADLINE_S, "the step waits")
    assert handle.cancel(running=True)
    eventually(Path(f"{trace}.last").exists, DEADLINE_S, "the queue is empty")
    with contextlib.suppress(CallFailed):
        handle.result()


@pytest.mark.parametrize("way", WAYS_TO_GIVE_UP)
def test_a_queued_request_that_a_step_gives_up_never_begins(job, way, trace, busy_replica):
    job.give_up.options(timeout_s=DEADLINE_S)(str(trace), way)
    assert trace.read_text().split() == ["begin", "end"]


@pytest.mark.parametrize("way", ["timeout", "cancel"])
def test_nor_does_one_that_the_clean_up_of_a_cancelled_step_gives_up(job, way, trace, busy_replica):
    stop_when_it_waits(job.give_up.start(str(trace), way, True), trace)
    assert trace.read_text().split() == ["begin", "waits", "end"]


def test_a_queued_request_does_not_begin_while_its_cancelled_step_cleans_up(job, trace, busy_replica):
    stop_when_it_waits(job.clean_up_slowly.start(str(trace)), trace)
    assert trace.read_text().split() == ["begin", "waits", "end"]


def test_a_handler_s_own_cancelled_error_is_no_stop(job, trace):
    with pytest.raises(ray.exceptions.RayError):
        job.run("gives_up", str(trace))
    assert trace.read_text() == ""
