"""The bank's workers and callers: ``python -m bank.programs CONFIG``, where CONFIG is a `Config` as a JSON array.

The program runs in a child process, which is restarted immediately when it is killed. Each child's process id is printed.
A caller logs each call before it makes it, and each result when it arrives. After a restart it repeats its unfinished calls.
"""

import asyncio
import contextlib
import json
import logging
import os
import sys
import time
from collections.abc import Awaitable, Callable
from functools import partial
from itertools import count, cycle
from pathlib import Path
from random import Random
from typing import Any, NamedTuple

import httpx
import uvloop

from bank.accounts import Account, app
from bank.checker import records_in
from campaigns.processes import respawn_when_killed
from trilogue.actors.protocol.delivery.feeds import WorkerSlot
from trilogue.client import Client
from trilogue.cluster import TerminalError
from trilogue.cluster.gateway import owner_token
from trilogue.durable.workers.worker import HandlerWorker

WORKERS_MAX = 2
CALLS_AT_ONCE = 6
PAUSE_S = 0.4
RETRY_S = 0.05
HOT_ACCOUNTS = 5  # These get a tenth of the calls, so that callers compete and results are archived.
METHODS = ("deposit", "withdraw", "transfer", "transfer", "statement")
HURRY, STOP = "hurry", "stop"
"""File names. While HURRY exists, callers skip their pauses. Once STOP exists, they finish their calls and exit."""

Outcome = tuple[int, int, bool]
"""(version, balance, whether the account refused the call)"""


class Config(NamedTuple):
    """`name` is "worker-K" or "caller-K". A caller with `gateways` uses only HTTP."""

    name: str
    directory: str
    address: str
    token_file: str
    accounts: int
    seed: int
    gateways: list[str]
    awaits: bool = False  # Whether transfers await their credits.


class LoggingCaller:
    """Makes random calls through `invoke`, and keeps their log."""

    def __init__(self, config: Config, invoke: Callable[[dict[str, Any]], Awaitable[Outcome]]) -> None:
        self._config, self._invoke = config, invoke
        path = Path(config.directory, f"{config.name}.jsonl")
        self._log = os.open(path, os.O_WRONLY | os.O_APPEND | os.O_CREAT)
        records = records_in(path)
        returned = {one["id"] for one in records if "ended" in one}
        self._calls = [one for one in records if "began" in one]
        self._unfinished = [one for one in self._calls if one["id"] not in returned]
        self._numbers, self._dice = count(len(self._calls)), Random(f"{config.seed} {config.name} {len(records)}")

    async def run(self) -> None:
        if self._unfinished:
            self._write({"interrupted": len(self._unfinished)})
        await asyncio.gather(*map(self._make, self._unfinished), *(self._keep_calling() for _ in range(CALLS_AT_ONCE)))

    async def _keep_calling(self) -> None:
        while not self._has_order(STOP):
            call = self._dice.choice(self._calls) if self._calls and self._dice.random() < 0.05 else None
            await self._make(self._new_call() if call is None or call["method"] == "statement" else call)
            if not self._has_order(HURRY):
                await asyncio.sleep(self._dice.uniform(0, PAUSE_S))

    def _has_order(self, order: str) -> bool:
        return Path(self._config.directory, order).exists()

    def _new_call(self) -> dict[str, Any]:
        id, method = f"{self._config.name[-1]}.{next(self._numbers)}", self._dice.choice(METHODS)
        arguments = {} if method == "statement" else {"id": id, "amount": self._dice.randint(1, 120)}
        if method == "transfer":
            arguments["to"] = self._any_account()
        account = self._any_account()
        if method == "transfer" and self._config.awaits:
            method = "wire"
            account, arguments["to"] = map(str, self._dice.sample(range(self._dice.choice((2, self._config.accounts))), 2))
        call = {"id": id, "account": account, "method": method, "arguments": arguments}
        self._write({**call, "began": time.monotonic_ns()})
        self._calls.append(call)
        return call

    def _any_account(self) -> str:
        return str(self._dice.randrange(HOT_ACCOUNTS if self._dice.random() < 0.1 else self._config.accounts))

    async def _make(self, call: dict[str, Any]) -> None:
        outcome = await self._invoke(call)
        self._write({"id": call["id"], "ended": time.monotonic_ns(), "outcome": outcome})

    def _write(self, record: dict[str, Any]) -> None:
        os.write(self._log, f"\n{json.dumps(record)}".encode())


def _refusal(message: str) -> Outcome:
    version, balance = map(int, message.split())
    return version, balance, True


async def call_directly(client: Client, call: dict[str, Any]) -> Outcome:
    method = getattr(client.actor(Account, call["account"]), call["method"])
    try:
        return *await method.options(key=call["id"], timeout_s=None)(**call["arguments"]), False
    except TerminalError as error:
        return _refusal(str(error))


async def call_over_http(http: httpx.AsyncClient, gateways: list[str], dice: Random, call: dict[str, Any]) -> Outcome:
    """Try the gateways in turn, with the same key, until one returns the outcome."""
    path, headers = f"/v1/actor/Account/{call['account']}/{call['method']}", {"Idempotency-Key": call["id"]}
    urls = cycle(dice.sample(gateways, len(gateways)))
    while True:
        with contextlib.suppress(httpx.TransportError):
            response = await http.post(next(urls) + path, json=call["arguments"], headers=headers)
            if response.status_code == 200:
                return *response.json(), False
            if response.status_code == 422:
                return _refusal(response.json()["error"]["message"])
            assert response.status_code in (503, 504), response.text
        await asyncio.sleep(RETRY_S)


async def run(config: Config) -> None:
    if config.gateways:
        headers = {"authorization": f"Bearer {owner_token(Path(config.token_file).read_text(), config.name)}"}
        async with httpx.AsyncClient(headers=headers, timeout=None, trust_env=False) as http:
            dice = Random(f"{config.seed} {config.name}")
            await LoggingCaller(config, partial(call_over_http, http, config.gateways, dice)).run()
        return
    token = Path(config.token_file).read_text().strip()
    async with Client(config.name, address=config.address, token=token, connect_timeout_s=600) as client:
        if config.name.startswith("worker"):
            slot = WorkerSlot(app.group.name, str(os.getpid()), int(config.name[-1]), WORKERS_MAX)
            await HandlerWorker(app.group, client, slot).run()
        else:
            await LoggingCaller(config, partial(call_directly, client)).run()


if __name__ == "__main__":
    logging.disable(logging.WARNING)
    app.group.handlers[0].runner.prepare()  # The children inherit the loaded codecs.
    respawn_when_killed()
    uvloop.run(run(Config(*json.loads(sys.argv[1]))))
