"""A bank's workers, gateways and callers in front of a system, and the check of its accounts."""

import asyncio
import contextlib
import json
import time
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from random import Random
from typing import Any

from bank.accounts import Account
from bank.checker import anomalies_of, records_in
from bank.programs import HURRY, STOP, Config
from campaigns.processes import Respawning, kill_one_of
from campaigns.runner import Fault, Strike, Workload
from local_system.gateway import LocalGateway
from local_system.system import COMMAND_TIMEOUT_S
from local_system.waiting import eventually
from trilogue.client import Client

ROLES = ("worker", "writer", "store", "gateway", "caller")
PROGRESS_BYTES = 6_000  # About 30 calls. Each caller logs this much between two kills.
CREDITS_PATIENCE_S = 120


class Bank(Workload):
    """A worker per partition, gateways and callers, in front of a running system. Every second caller uses the gateways."""

    def __init__(
        self, system: Any, addresses: list[str], seed: int, *, accounts: int, callers: int, gateways: int, awaits: bool = False
    ) -> None:
        super().__init__(seed)
        self._system, self._caller_count, self._gateway_count = system, callers, gateways
        self._config = Config("", str(system.root), ",".join(addresses), str(system.data / "token"), accounts, seed, [], awaits)
        self._workers: list[Respawning] = []
        self._callers: list[Respawning] = []
        self.gateways: list[LocalGateway] = []

    def faults(self) -> dict[str, Fault]:
        return {
            "worker": partial(kill_one_of, self._workers),
            "caller": partial(kill_one_of, self._callers),
            "gateway": self._aim_at_gateway,
        }

    def _aim_at_gateway(self, dice: Random) -> Strike:
        victim = dice.choice(self.gateways)
        return Strike(victim.url, victim.kill, victim.start)

    def start(self) -> None:
        self._workers += [self._program(f"worker-{k}", []) for k in range(self._system.partitions)]
        self._callers += [self._program(f"caller-{k}", []) for k in range(0, self._caller_count, 2)]
        for _ in range(self._gateway_count):
            self.gateways.append(self.enter_context(LocalGateway(self._system, "--address", self._config.address)))
        self.await_progress()  # A gateway knows a class only after a worker has published it.
        urls = [one.url for one in self.gateways]
        self._callers += [self._program(f"caller-{k}", urls) for k in range(1, self._caller_count, 2)]

    def _program(self, name: str, gateways: list[str]) -> Respawning:
        config = self._config._replace(name=name, gateways=gateways)
        self._log_of(name).touch()
        return self.enter_context(Respawning(name, "bank.programs", [json.dumps(config)], self._system.environment))

    def _log_of(self, name: str) -> Path:
        return self._system.root / f"{name}.jsonl"

    def exposed(self, fault: str) -> contextlib.AbstractContextManager[None]:
        return self._at_full_speed()

    def await_progress(self) -> None:
        with self._at_full_speed():
            pass

    @contextlib.contextmanager
    def _at_full_speed(self) -> Iterator[None]:
        """Make the callers skip their pauses, and enter the block once each has made more calls.

        A kill then hits calls in flight. The pauses leave CPU time for restarts.
        """
        (hurry := self._system.root / HURRY).touch()
        logs = [self._log_of(one.name) for one in self._callers]
        wanted = {log: log.stat().st_size + PROGRESS_BYTES for log in logs}

        def has_progressed() -> bool:
            assert [one.name for one in (*self._workers, *self._callers) if one.has_exited()] == []
            return all(log.stat().st_size >= size for log, size in wanted.items())

        eventually(has_progressed, COMMAND_TIMEOUT_S, "every caller makes progress")
        yield
        hurry.unlink()

    def stop(self) -> None:
        (self._system.root / STOP).touch()
        assert [one.wait(COMMAND_TIMEOUT_S) for one in self._callers] == [0] * len(self._callers)

    def check(self) -> None:
        records = [record for one in self._callers for record in records_in(self._log_of(one.name))]
        accounts = asyncio.run(self._final_accounts(records))
        assert anomalies_of(records, accounts)[:10] == []
        calls, results = (sum(field in one for one in records) for field in ("began", "ended"))
        refused = sum(one["outcome"][2] for one in records if "ended" in one)
        interrupted = sum(one.get("interrupted", 0) for one in records)
        print(f"{sum(bool(journal) for _, journal in accounts.values()):,} accounts changed")
        print(f"{calls:,} calls, {results:,} results, {refused:,} refusals; {interrupted:,} calls outlived their caller")
        assert results > calls > refused > 0
        if self._config.awaits:
            amounts = {one["id"]: one["arguments"]["amount"] for one in records if one.get("method") == "wire"}
            outcomes = {one["id"]: one["outcome"] for one in records if "ended" in one and one["id"] in amounts}
            timed_out = sum(is_refused and amounts[id] <= balance for id, (_, balance, is_refused) in outcomes.items())
            print(f"{len(amounts):,} awaited transfers, of which {timed_out:,} timed out")
            assert len(amounts) > timed_out > 0

    async def _final_accounts(self, records: list[dict[str, Any]]) -> dict[str, tuple[int, list[str]]]:
        """Read all accounts once the transfers' credits have arrived. The checker reports any that never do."""
        transfers = {one["id"] for one in records if one.get("method") in ("transfer", "wire")}
        succeeded = {one["id"] for one in records if "ended" in one and not one["outcome"][2]}
        names, deadline = [*map(str, range(self._config.accounts))], time.monotonic() + CREDITS_PATIENCE_S
        token = (self._system.data / "token").read_text().strip()
        async with Client("auditor", address=self._config.address, token=token) as client:
            while True:
                states = await asyncio.gather(*(client.actor(Account, name).audit.options(timeout_s=None)() for name in names))
                credits = sum(id.endswith("+") for _, journal in states for id in journal)
                if credits >= len(transfers & succeeded) or time.monotonic() > deadline:
                    return dict(zip(names, states, strict=True))
