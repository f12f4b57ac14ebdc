"""A load submits each message once, times its ack and reads it back. Its subprocess exits when the parent dies."""

import asyncio
import os
import pkgutil
import subprocess
import sys
from collections import defaultdict
from typing import Any

import pytest

from trilogue.actors.protocol.errors import Overloaded, Unavailable
from trilogue.bench.load import driver as load
from trilogue.bench.load.driver import LoadTarget, send_all, send_steadily
from trilogue.bench.load.subprocesses import BenchSubprocess
from trilogue.bench.load.workload import at_random, over_partitions
from trilogue.bench.scenarios import loads
from trilogue.bench.scenarios.loads.redis_recipe import SenderJob, send_until_killed
from trilogue.client import Ack, Message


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

    async def send(self, session: str, body: bytes, *, sender: str) -> Ack:
        self.calls = 0
        return await self.post(session, body, sender=sender)

    async def drain(self) -> None:
        self.drained += 1

    async def flush(self) -> None:
        while self.waiting:  # noqa: ASYNC110
            await asyncio.sleep(0.001)

    async def history(self, session: str, after: int, limit: int) -> list[Message]:
        return [message for message in self.sessions[session] if message.seq > after][: min(limit, self.page_messages)]


class FakeParent:
    """A `Parent` that discards progress reports."""

    done = acked_upto_ns = 0
    stop_requested = False

    def enter(self, phase: str, total: int = 0) -> None:
        self.done = 0


@pytest.fixture
def parent(monkeypatch: pytest.MonkeyPatch) -> Any:
    """Return a fake parent, and keep garbage collection enabled in the test process."""
    monkeypatch.setattr(load, "disable_gc", lambda: None)
    return FakeParent()


@pytest.mark.parametrize("one_by_one", [False, True])
def test_every_message_is_submitted_once_in_order_and_read_back(parent: Any, one_by_one: bool) -> None:
    system: Any = FakeSystem()
    workload = at_random(1000, 5, 32, seed=1)
    report = asyncio.run(send_all(parent, system, workload, warm_up=100, one_by_one=one_by_one))
    items = list(workload.items(0, 1000))
    for name, history in system.sessions.items():
        assert [message.body for message in history] == [body for session, body, _ in items if session == name]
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
    report = asyncio.run(send_all(parent, system, at_random(1000, 5, 32, seed=1), warm_up=100, bulk=True))
    assert (report.messages, len(report.waits_ns), report.verdict.examples) == (900, 900, [])
    assert (system.bulk_calls, system.drained, sum(map(len, system.sessions.values()))) == (6, 1, 1000)


@pytest.mark.guarantee("G2")
def test_message_that_cannot_be_read_back_counts_as_lost(parent: Any) -> None:
    class Forgetful(FakeSystem):
        async def history(self, session: str, after: int, limit: int) -> list[Message]:
            return [message for message in await super().history(session, after, limit) if message.seq != 9]

    report = asyncio.run(send_all(parent, Forgetful(), at_random(50, 1, 32, seed=1)))  # type: ignore[arg-type]
    assert (report.verdict.lost, report.verdict.duplicated, report.verdict.reordered) == (1, 0, 0)


def test_fixed_rate_load_skips_sends_while_a_stall_keeps_too_many_messages_in_flight(parent: Any) -> None:
    system: Any = FakeSystem()
    system.is_full_at = 0

    async def hurt() -> Any:
        work = asyncio.create_task(send_steadily(parent, system, over_partitions(2, 4, 32, seed=1), 2000, 300))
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


def test_subprocess_reports_its_progress_and_its_error() -> None:
    job = SenderJob("redis://127.0.0.1:1/0", 0, 32, 1, first=5, last=9)
    with BenchSubprocess(send_until_killed, job) as worker:
        reports = worker.reports()
        assert next(reports) == ("submitted", 5)
        with pytest.raises(Unavailable, match=r"the benchmark's Redis failed: .*127\.0\.0\.1:1"):
            next(reports)


def test_subprocess_that_exits_without_a_result_is_reported_with_its_exit_code() -> None:
    with BenchSubprocess(os._exit) as worker, pytest.raises(Unavailable, match="exit code 1"):  # type: ignore[arg-type]
        list(worker.reports())


def test_subprocess_exits_silently_when_its_parent_is_killed() -> None:
    """The subprocess inherits stdout, so `subprocess.run` returns only after it has exited."""
    program = (
        "import os; from trilogue.bench.load.driver import LoadTarget, first_ack;"
        "from trilogue.bench.load.subprocesses import BenchSubprocess;"
        "worker = BenchSubprocess(first_ack, LoadTarget('127.0.0.1:1', 'secret', 3, {}));"
        "next(worker.reports()); os.kill(os.getpid(), 9)"
    )
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, check=False)
    assert (done.stdout, done.stderr) == (b"", b"")


def test_load_generator_modules_import_neither_ray_nor_matplotlib() -> None:
    modules = ", ".join(f"{loads.__name__}.{module.name}" for module in pkgutil.iter_modules(loads.__path__))
    code = f"import sys, {modules}; sys.exit(any(name in sys.modules for name in ('ray', 'matplotlib')))"
    assert subprocess.run([sys.executable, "-c", code], check=False).returncode == 0
    assert "secret" not in repr(LoadTarget("127.0.0.1:1", "secret", 3, {}))
