"""A load submits each message once, times its ack and reads it back. Its subprocess exits when the parent dies."""

import asyncio
import math
import os
import pkgutil
import subprocess
import sys
from collections import defaultdict
from dataclasses import replace
from typing import Any
from unittest.mock import Mock

import pytest

from trilogue.actors.protocol.errors import Overloaded, Unavailable
from trilogue.bench import load
from trilogue.bench.load import driver
from trilogue.bench.load.driver import SENDING, BenchSubprocess, CallerJob, LoadTarget, Report
from trilogue.bench.load.redis_recipe import SenderJob, send_until_killed
from trilogue.bench.load.sending import SendingPlan, send_all, send_planned, send_steadily
from trilogue.bench.load.workload import at_random, over_partitions
from trilogue.client import Ack, Message
from virtual_time import monotonic_ns


class FakeSystem:
    """A fake `LoadTarget` and client that stores immediately and acks 1 ms later. Every tenth `post` raises `Overloaded`."""

    budget = None
    copies = 3

    def __init__(self) -> None:
        self.pids: dict[str, list[int]] = {}
        self.sessions: dict[str, list[Message]] = defaultdict(list)
        self.calls = self.drained = self.waiting = self.most_waiting = 0
        self.stands_still = False
        self.is_full_at = 10  # every Nth call finds the outbox full; 0 disables this
        self.epoch = 1
        self.page_messages = 7

    def client(self, _outbox: str | None = None) -> FakeSystem:
        return self

    async def __aenter__(self) -> FakeSystem:
        return self

    async def __aexit__(self, *_: object) -> None:
        return None

    def post(self, session: str, body: bytes, *, sender: str) -> asyncio.Future[Ack]:
        self.calls += 1
        if self.is_full_at and self.calls % self.is_full_at == 0:
            raise Overloaded("the outbox is full: wait (drain)")
        history = self.sessions[session]
        seq = len(history) + 1
        history.append(Message(session, seq, sender, f"{sender}/id", seq, body, 0, 0))
        loop = asyncio.get_running_loop()
        future: asyncio.Future[Ack] = loop.create_future()
        self.waiting += 1
        self.most_waiting = max(self.most_waiting, self.waiting)

        def answer() -> None:
            if self.stands_still:
                loop.call_later(0.001, answer)
            else:
                self.waiting -= 1
                future.set_result(Ack(session, seq, sender, f"{sender}/id", seq, 3, self.epoch, False))

        loop.call_later(0.001, answer)
        return future

    async def drain(self) -> None:
        self.drained += 1

    async def flush(self) -> None:
        while self.waiting:  # noqa: ASYNC110
            await asyncio.sleep(0.001)

    async def history(self, session: str, after: int, limit: int) -> list[Message]:
        return [message for message in self.sessions[session] if message.seq > after][: min(limit, self.page_messages)]


class FakeParent:
    """A `Parent` that gives one job, and keeps its report."""

    done = acked_upto_ns = 0
    stop_requested = False

    def __init__(self) -> None:
        self._requests = iter([CallerJob(SENDING, "job", 0, 0), None, None])

    def enter(self, phase: str, total: int = 0) -> None:
        self.done = 0

    def send(self, report: Report | None) -> None:
        if report is not None:
            self.report = report

    async def receive(self) -> CallerJob | None:
        job = next(self._requests)
        return job and replace(job, start_ns=monotonic_ns())

    async def run(self, load: Any, **options: Any) -> Any:
        """Return the load's report, with the anomalies that its verification has found."""
        verdicts = await load(self, **options)
        return replace(self.report, verdict=verdicts["job"])


@pytest.fixture
def parent(monkeypatch: pytest.MonkeyPatch) -> Any:
    """Return a fake parent, and keep garbage collection enabled in the test process."""
    monkeypatch.setattr(driver, "gc", Mock())
    return FakeParent()


def test_every_message_is_submitted_once_in_order_and_read_back(parent: Any) -> None:
    system: Any = FakeSystem()
    workload = at_random(1000, 5, 32, seed=1)
    report = asyncio.run(parent.run(send_all, target=system, workload=workload, warm_up=100))
    items = list(workload.items(0, 1000))
    for name, history in system.sessions.items():
        assert [message.body for message in history] == [body for session, body in items if session == name]
    assert (report.messages, len(report.waits_ns), report.verdict.examples) == (900, 900, [])
    assert report.waits_ns.min() >= 1_000_000
    assert report.seconds > 0
    assert system.drained > 0


def test_a_bulk_load_submits_every_message_once_in_order_and_times_it(parent: Any) -> None:
    class InBulk(FakeSystem):
        bulk_calls = 0

        def post_many(self, messages: list[tuple[str, bytes]]) -> asyncio.Future[list[Ack]]:
            self.is_full_at = 0
            self.bulk_calls += 1
            if self.bulk_calls == 2:
                raise Overloaded("the outbox is full: wait (drain)")
            return asyncio.gather(*(self.post(session, body, sender="bench") for session, body in messages))

        async def flush(self) -> None:
            await super().flush()
            await asyncio.sleep(0.001)  # `gather` needs further iterations of the loop.

    system: Any = InBulk()
    plan = SendingPlan(at_random(1000, 5, 32, seed=1), 100, 900, math.inf, None, seed=1, bulk=True)
    report = asyncio.run(parent.run(send_planned, target=system, plan=plan))
    assert (report.messages, len(report.waits_ns), report.verdict.examples) == (900, 900, [])
    assert (system.bulk_calls, system.drained, sum(map(len, system.sessions.values()))) == (6, 1, 1000)


@pytest.mark.guarantee("G2")
def test_message_that_cannot_be_read_back_counts_as_lost(parent: Any) -> None:
    class Forgetful(FakeSystem):
        async def history(self, session: str, after: int, limit: int) -> list[Message]:
            return [message for message in await super().history(session, after, limit) if message.seq != 9]

    report = asyncio.run(parent.run(send_all, target=Forgetful(), workload=at_random(50, 1, 32, seed=1)))
    assert (report.verdict.lost, report.verdict.duplicated, report.verdict.reordered) == (1, 0, 0)


@pytest.mark.part("programs")
def test_fixed_rate_load_skips_sends_while_a_stall_keeps_too_many_messages_in_flight(parent: Any) -> None:
    system: Any = FakeSystem()
    system.is_full_at = 0

    async def hurt() -> Any:
        workload = over_partitions(2, 4, 32, seed=1)
        work = asyncio.create_task(parent.run(send_steadily, target=system, workload=workload, per_s=2000, in_flight_max=300))
        await asyncio.sleep(0.5)
        system.stands_still = True
        await asyncio.sleep(0.5)
        system.stands_still, system.epoch = False, 2
        await asyncio.sleep(0.5)
        parent.stop_requested = True
        return await work

    report = asyncio.run(hurt())
    assert report.verdict.examples == []
    assert system.most_waiting == 300, "1,000 messages were due during the stall, and the excess was skipped"
    assert report.messages == sum(map(len, system.sessions.values()))
    assert report.waits_ns.max() > 400_000_000
    assert set(report.epochs.tolist()) == {1, 2}


@pytest.mark.part("programs")
def test_subprocess_reports_its_progress_and_its_error() -> None:
    job = SenderJob("redis://127.0.0.1:1/0", 32, 1, first=5, last=9)
    with BenchSubprocess(send_until_killed, job) as worker:
        reports = worker.reports()
        assert next(reports) == ("submitted", 5)
        with pytest.raises(Unavailable, match=r"the benchmark's Redis failed: .*127\.0\.0\.1:1"):
            next(reports)


@pytest.mark.part("programs")
def test_subprocess_that_exits_without_a_result_is_reported_with_its_exit_code() -> None:
    with BenchSubprocess(os._exit) as worker, pytest.raises(Unavailable, match="exit code 1"):  # type: ignore[arg-type]
        list(worker.reports())


@pytest.mark.part("programs")
def test_subprocess_exits_silently_when_its_parent_is_killed() -> None:
    """The subprocess inherits stdout, so `subprocess.run` returns only after it has exited."""
    program = (
        "import os; from trilogue.bench.load.driver import BenchSubprocess, LoadTarget;"
        "from trilogue.bench.load.sending import first_ack;"
        "worker = BenchSubprocess(first_ack, LoadTarget('127.0.0.1:1', 'secret', 3, {}));"
        "next(worker.reports()); os.kill(os.getpid(), 9)"
    )
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, check=False)
    assert (done.stdout, done.stderr) == (b"", b"")


@pytest.mark.part("programs")
def test_load_generator_modules_import_neither_ray_nor_matplotlib() -> None:
    modules = ", ".join(f"{load.__name__}.{module.name}" for module in pkgutil.iter_modules(load.__path__))
    code = f"import sys, {modules}; sys.exit(any(name in sys.modules for name in ('ray', 'matplotlib')))"
    assert subprocess.run([sys.executable, "-c", code], check=False).returncode == 0
    assert "secret" not in repr(LoadTarget("127.0.0.1:1", "secret", 3, {}))
