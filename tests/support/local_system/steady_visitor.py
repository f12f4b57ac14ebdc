"""Call two apps continuously, from Python and over HTTP.

``python -m local_system.steady_visitor deploy`` ships this program's app to workers on Ray, and exits. The other app is that of
``steady_caller``. Once both have workers, run it with DATA in place of ``deploy``, on the machine with `GATEWAY`. It has the
commands of ``steady_sender``, and also runs on released code (see ``releases.PROGRAMS``).
"""

import asyncio
import hmac
import json
import sys
import uuid
from dataclasses import dataclass
from pathlib import Path

import httpx
import jwt

from local_system.steady_caller import Counter, SteadyCalls
from local_system.steady_sender import SESSIONS, serve
from trilogue import App, Context

GATEWAY_PORT = 4437
GATEWAY = f"http://127.0.0.1:{GATEWAY_PORT}"
WORKERS = 2
PAUSE_S = 0.5
RESPONSE_TIMEOUT_S = 60
OVER_HTTP, TO_SHIPPED_CODE = SESSIONS[::2], SESSIONS[: len(SESSIONS) // 2]
REFUNDS = ("signalled from Python", "signalled over HTTP")

app = App("shipped")


@app.actor
@dataclass
class Tally:
    """Like `Counter`, but the workers have it only as a pickle, because it is defined in the main program."""

    count: int = 0
    total: int = 0

    def add(self, ctx: Context, number: int) -> tuple[int, int]:
        ctx.actor(Counter, "all").note.send(number)
        self.count += 1
        self.total += number
        return self.count, self.total


@app.actor
@dataclass
class Refund:
    async def request(self, ctx: Context) -> list[str]:
        """If the step is lost, the result has another ticket than the event."""
        ticket = await ctx.once("ticket", lambda: uuid.uuid4().hex)
        ctx.emit(ticket)
        return [ticket, await ctx.receive("approval", str)]


@app.actor
@dataclass
class Plan:
    async def run(self, ctx: Context) -> list[list[str]]:
        """Each pass emits what it returns, so a lost or repeated step, child or draw shows as a difference."""
        passes: list[list[str]] = []
        while True:
            ticket = await ctx.once(f"ticket {len(passes)}", new_ticket, ctx.key, {"passes": passes})
            await ctx.actor(Counter, f"plan-{ctx.id}").note(len(passes))
            passes.append([ticket, str(ctx.uuid()), ctx.key])
            ctx.emit(passes[-1])
            if not await ctx.receive(f"continue {len(passes)}", bool):
                return passes


def new_ticket(key: str, details: object) -> str:
    return uuid.uuid4().hex


def as_owner():
    """Released code may lack `owner_token`."""
    key = hmac.digest(Path(sys.argv[1], "token").read_bytes().split()[0], b"trilogue gateway key", "sha256").hex()
    return {"authorization": f"Bearer {jwt.encode({'sub': 'anonymous', 'exp': 1 << 32, 'trilogue': 'owner'}, key)}"}


class SteadyVisits(SteadyCalls):
    """Begins with two long calls, which stay suspended until the check. Each call over HTTP also sends a message.

    The command "plans" takes each `Plan` through one more pass, and begins another one.
    """

    name = "steady-visitor"
    fast_pause_s = PAUSE_S

    def __init__(self, client):
        super().__init__(client)
        self._http = httpx.AsyncClient(base_url=f"{GATEWAY}/v1/", headers=as_owner(), timeout=RESPONSE_TIMEOUT_S)
        self._turns = {session: asyncio.Lock() for session in OVER_HTTP}
        self._refunds = {}
        self._plans = []

    async def respond(self, command):
        if command != "plans":
            return await super().respond(command)
        for handle, _, passes in self._plans:
            await handle.signal(f"continue {len(passes)}", True)
        handle = await self.client.actor(Plan, str(len(self._plans))).run.start()
        self._plans.append((handle, aiter(handle.events()), []))
        async with asyncio.timeout(2 * RESPONSE_TIMEOUT_S):
            for _, events, passes in self._plans:
                passes.append((await anext(events)).value)
        return {}

    async def send(self):
        for name in REFUNDS:
            handle = await self.client.actor(Refund, name).request.start()
            self._refunds[name] = handle, (await anext(aiter(handle.events()))).value
            timeline = f"{GATEWAY}/console/api/timeline?class=Refund&id={name}"
            while '"suspended"' not in (await self._ask("GET", timeline)).text:  # noqa: ASYNC110  (the console must be polled)
                await asyncio.sleep(PAUSE_S)
        for session in OVER_HTTP:
            await self._ask("PUT", f"stream/{session}", headers={"content-type": "application/json"})
        await super().send()

    def start(self, session, number):
        actor_class = Tally if session in TO_SHIPPED_CODE else Counter
        if session in OVER_HTTP:
            return asyncio.ensure_future(self._visit(actor_class, session, number))
        return asyncio.ensure_future(self.client.actor(actor_class, session).add.options(timeout_s=None)(number))

    async def _visit(self, actor_class, session, number):
        key = {"idempotency-key": str(number)}
        async with self._turns[session]:
            await self._ask("POST", f"stream/{session}", json=number, headers=key)
            response = await self._ask(
                "POST", f"actor/{actor_class.__name__}/{session}/add", json={"number": number}, headers=key
            )
        return tuple(response.json())

    async def _ask(self, method, path, **options):
        """Repeat a request only in the cases in which the manual tells a caller to."""
        while True:
            try:
                response = await self._http.request(method, path, **options)
                if response.status_code not in (503, 504):
                    assert response.is_success, f"{method} {path}: {response.status_code} {response.text}"
                    return response
            except httpx.TransportError:
                pass  # The gateway is restarting.
            await asyncio.sleep(PAUSE_S)

    async def check(self):
        report = await super().check()
        for session in OVER_HTTP:
            found = [json.loads(message.body) for message in await self.client.history(session, limit=10**6)]
            if found != list(range(len(self.rounds))):
                report["wrong"].append(f"{session}: {len(self.rounds)} messages were acked, but {found} are stored")
        (in_python, _), (over_http, _) = self._refunds.values()
        await in_python.signal("approval", REFUNDS[0])
        path = f"result/Refund/{REFUNDS[1]}/{over_http.seq}/signals/approval"
        await self._ask("POST", path, json=REFUNDS[1], headers={"idempotency-key": "approval"})
        for name, (handle, ticket) in self._refunds.items():
            if (result := await handle.result()) != [ticket, name]:
                report["wrong"].append(f"the long call with the ticket {ticket} has returned {result}")
        for number, (handle, _, passes) in enumerate(self._plans):
            await handle.signal(f"continue {len(passes)}", False)
            result = await handle.result()
            count, _ = await self.client.actor(Counter, f"plan-{number}").add(0)
            if (result, count) != (passes, len(passes) + 1):
                report["wrong"].append(f"a plan has emitted {passes}, but has returned {result} after {count - 1} children")
        return report


if __name__ == "__main__":
    if sys.argv[1] == "deploy":
        app.start(workers=WORKERS)
    else:
        serve(Path(sys.argv[1]), SteadyVisits)
