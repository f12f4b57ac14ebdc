"""Send messages, call actors and post over HTTP continuously, as a program outside the cluster. It runs no worker.

Run it as ``python -m local_system.steady_user DATA``. It has the commands of ``steady_sender``. Each machine with stores must
have a gateway on `GATEWAY_PORT`, unless STEADY_GATEWAYS names other hosts.
"""

import asyncio
import contextlib
import os
import sys
from collections import defaultdict, deque
from pathlib import Path

import httpx

from local_system.gateway import token_of
from local_system.steady_caller import Counter
from local_system.steady_sender import SESSIONS, Steady, serve

GATEWAY_PORT = 4437
HOSTS = os.environ.get("STEADY_GATEWAYS", "10.99.0.1 10.99.0.2 10.99.0.3").split()
POST_TIMEOUT_S = 2.0
SENT, CALLED, POSTED = SESSIONS[:3], SESSIONS[3:5], SESSIONS[5:]


class SteadyUser(Steady):
    name = "steady-user"
    fast_pause_s = 0.5

    def __init__(self, client):
        super().__init__(client)
        self._http = httpx.AsyncClient(headers={"authorization": f"Bearer {token_of('ann')}"}, timeout=POST_TIMEOUT_S)
        self._turns = defaultdict(asyncio.Lock)
        self._hosts = {session: deque([*HOSTS[k:], *HOSTS[:k]]) for k, session in enumerate(POSTED)}

    def start(self, session, number):
        if session in CALLED:
            return asyncio.ensure_future(self.client.actor(Counter, session).add.options(timeout_s=None)(number))
        return asyncio.ensure_future(self._post(session, number)) if session in POSTED else super().start(session, number)

    async def _post(self, session, number):
        """Try the gateways in turn, as a load balancer would."""
        hosts, headers = self._hosts[session], {"content-type": "text/plain", "idempotency-key": str(number)}
        async with self._turns[session]:
            while True:
                url = f"http://{hosts[0]}:{GATEWAY_PORT}/v1/stream/{session}"
                with contextlib.suppress(httpx.TransportError):
                    if number == 0:
                        await self._http.put(url, headers={"content-type": "text/plain"})
                    if (response := await self._http.post(url, content=str(number), headers=headers)).status_code < 500:
                        return response.raise_for_status()
                hosts.rotate()
                await asyncio.sleep(0.1)

    async def check(self):
        wrong, numbers = [], range(len(self.rounds))
        for k, session in enumerate(SESSIONS):
            results = [await one[k] for one in self.rounds]
            if session in CALLED:
                is_right = results == [(number + 1, number * (number + 1) // 2) for number in numbers]
            else:
                is_right = [int(one.body) for one in await self.client.history(session, limit=10**6)] == [*numbers]
            wrong += [session] * (not is_right)
        return {"messages": len(numbers) * len(SESSIONS), "wrong": wrong}


if __name__ == "__main__":
    serve(Path(sys.argv[1]), SteadyUser)
