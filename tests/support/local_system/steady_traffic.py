"""Like ``steady_sender``, with the messages of ``real_traffic``. It needs today's code."""

import sys
from pathlib import Path

from local_system.steady_sender import SESSIONS, Steady, serve
from real_traffic import RealTraffic

CALL_MESSAGES = 10


class SteadyTraffic(Steady):
    name = "traffic"
    fast_pause_s = 0.2

    def __init__(self, client):
        super().__init__(client)
        self.traffic = RealTraffic(1)

    def start(self, session, number):
        return self.traffic.post(self.client, CALL_MESSAGES)

    async def check(self):
        await self.client.flush()
        messages = len(self.rounds) * len(SESSIONS) * CALL_MESSAGES
        return {"messages": messages, "wrong": await self.traffic.wrong_sessions(self.client)}


if __name__ == "__main__":
    serve(Path(sys.argv[1]), SteadyTraffic)
