"""Runs a bank's workers, gateways and callers in front of a system, kills them, and checks the accounts."""

from __future__ import annotations

import asyncio
import contextlib
import json
import os
import signal
import subprocess
import sys
import time
from collections import Counter
from collections.abc import Callable, Iterator
from pathlib import Path
from random import Random
from typing import Any

from bank.accounts import Account
from bank.checker import anomalies_of, records_in
from bank.programs import HURRY, STOP, Config
from local_system.campaign import seed_of_this_run
from local_system.gateway import LocalGateway
from local_system.system import COMMAND_TIMEOUT_S
from local_system.waiting import eventually
from trilogue.client import Client

ROLES = ("worker", "session", "store", "gateway", "caller")
PROGRESS_BYTES = 6_000  # About 30 calls. Each caller logs this much between two kills.
CREDITS_PATIENCE_S = 120


class Program:
    """A worker or a caller, which is restarted whenever it is killed."""

    def __init__(self, config: Config, environment: dict[str, str]) -> None:
        self.log = Path(config.directory, f"{config.name}.jsonl")
        self.log.touch()
        command = [sys.executable, "-m", "bank.programs", json.dumps(config)]
        self.process = subprocess.Popen(command, env=environment, stdout=subprocess.PIPE, process_group=0)

    def kill(self) -> None:
        os.kill(int(self.process.stdout.readline()), signal.SIGKILL)

    def close(self) -> None:
        if self.process.poll() is None:
            os.killpg(self.process.pid, signal.SIGKILL)
        self.process.communicate()


class Bank(contextlib.ExitStack):
    """A worker per partition, gateways and callers, in front of a running system. Every second caller uses the gateways."""

    def __init__(
        self, system: Any, addresses: list[str], accounts: int, *, callers: int, gateways: int, awaits: bool = False
    ) -> None:
        super().__init__()
        self._system, self._counts = system, (callers, gateways)
        print(f"TRILOGUE_FAULT_SEED={(seed := seed_of_this_run())}")
        self._config = Config("", str(system.root), ",".join(addresses), str(system.data / "token"), accounts, seed, [], awaits)

    def survive(self, kills: int, actor_killer: Callable[[str, Random], Callable[[], None]]) -> None:
        """Start the processes, kill each kind equally often, let the callers finish, and check everything."""
        self._start(*self._counts)
        dice, roles = Random(self._config.seed), [ROLES[k % len(ROLES)] for k in range(kills)]
        dice.shuffle(roles)
        programs = {"worker": self._workers, "caller": self._callers, "gateway": self._gateways}
        for role in roles:
            victim = dice.choice(programs[role]) if role in programs else None
            kill = victim.kill if victim else actor_killer(role, dice)
            with self._at_full_speed():
                kill()
            if role == "gateway":
                victim.start()
        with self._at_full_speed():
            (self._system.root / STOP).touch()
        assert [one.process.wait(COMMAND_TIMEOUT_S) for one in self._callers] == [0] * len(self._callers)
        self._check(Counter(roles))

    def _start(self, callers: int, gateways: int) -> None:
        self._workers = [self._program(f"worker-{k}", []) for k in range(self._system.partitions)]
        self._callers = [self._program(f"caller-{k}", []) for k in range(0, callers, 2)]
        self._gateways = [
            self.enter_context(LocalGateway(self._system, "--address", self._config.address)) for _ in range(gateways)
        ]
        with self._at_full_speed():  # A gateway knows a class only after a worker has published it.
            self._callers += [self._program(f"caller-{k}", [one.url for one in self._gateways]) for k in range(1, callers, 2)]

    def _program(self, name: str, gateways: list[str]) -> Program:
        config = self._config._replace(name=name, gateways=gateways)
        return self.enter_context(contextlib.closing(Program(config, self._system.environment)))

    @contextlib.contextmanager
    def _at_full_speed(self) -> Iterator[None]:
        """Make the callers skip their pauses, so that a kill hits calls in flight. The pauses leave CPU time for restarts."""
        (hurry := self._system.root / HURRY).touch()
        self._await_progress()
        yield
        hurry.unlink()

    def _await_progress(self) -> None:
        """Wait until every caller has made more calls."""
        wanted = {one.log: one.log.stat().st_size + PROGRESS_BYTES for one in self._callers}

        def has_progressed() -> bool:
            assert [one.log.stem for one in (*self._workers, *self._callers) if one.process.poll() is not None] == []
            return all(log.stat().st_size >= size for log, size in wanted.items())

        eventually(has_progressed, COMMAND_TIMEOUT_S, "every caller makes progress")

    def _check(self, kills: Counter[str]) -> None:
        records = [record for one in self._callers for record in records_in(one.log)]
        accounts = asyncio.run(self._final_accounts(records))
        assert anomalies_of(records, accounts)[:10] == []
        calls, results = (sum(field in one for one in records) for field in ("began", "ended"))
        refused = sum(one["outcome"][2] for one in records if "ended" in one)
        interrupted = sum(one.get("interrupted", 0) for one in records)
        print(f"kills: {dict(kills)}; {sum(bool(journal) for _, journal in accounts.values()):,} accounts changed")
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
