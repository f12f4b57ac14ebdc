"""A class's concurrency cap, counted by a real outside service, while a SessionActor and a worker process are killed."""

import asyncio
import runpy
import socket
import subprocess
import sys
from contextlib import ExitStack

import pytest

from local_system.bare import NEW, PATIENCE_S, TOKEN, BareSystem
from trilogue.actors.protocol.delivery.shares import ALL_SHARES, divide
from trilogue.actors.protocol.ids import partition_of

WORKER = """
import asyncio, sys
from dataclasses import dataclass
from trilogue.client import Client
from trilogue.durable.workers.worker_thread import WorkerThread
from trilogue.cluster import App

app = App("mail")

@app.actor(concurrency=3)
@dataclass
class Mailer:
    async def mail(self, port: int, kind: str) -> None:
        reader, writer = await asyncio.open_connection("127.0.0.1", port)
        writer.write(kind.encode())
        await reader.read()
        writer.close()

if __name__ == "__main__":
    WorkerThread(app.group, Client(address=sys.argv[1], token=sys.argv[2]), int(sys.argv[3]), 2).wait()
"""


class Service:
    """Responds after 50 ms. While `hangs` is true, the request "h" stays open until its client disconnects."""

    active = peak = served = 0
    hangs = True

    async def serve(self, reader, writer):
        self.active += 1
        self.peak = max(self.peak, self.active)
        await (reader.read() if await reader.read(1) == b"h" and self.hangs else asyncio.sleep(0.05))
        self.active, self.served = self.active - 1, self.served + 1
        writer.close()

    async def until(self, condition):
        while not condition():  # noqa: ASYNC110
            await asyncio.sleep(0.01)


@pytest.mark.long
def test_the_concurrency_cap_holds_through_a_failover_and_a_killed_worker(tmp_path):
    (program := tmp_path / "worker.py").write_text(WORKER)
    mailer, service = runpy.run_path(str(program))["Mailer"], Service()
    first, second = ([str(k) for k in range(60) if partition_of(f"Mailer/{k}", 2) == partition] for partition in (0, 1))

    async def run(system, workers):
        server = await asyncio.start_server(service.serve, "127.0.0.1", 0)
        port = server.sockets[0].getsockname()[1]
        async with asyncio.timeout(PATIENCE_S), server, system.client("alice") as client:

            def mail(ids, kind):
                return asyncio.gather(*(client.actor(mailer, one).mail.options(timeout_s=None)(port, kind) for one in ids))

            by_name = {f"{socket.gethostname()}:{one.pid}": one for one in workers}
            names = sorted(by_name)
            owner = by_name[names[divide(names, 1, 2).index(ALL_SHARES)]]
            hanging = mail(second[:2], "h")
            await service.until(lambda: service.active == 2)
            system.kill("session-0")
            await asyncio.to_thread(system.take, "session-2", 0, 1)
            await mail(first[:10], "q")
            assert (service.active, service.served) == (2, 10)
            service.hangs = False
            owner.kill()
            await asyncio.gather(hanging, mail(first[10:20], "q"))

    with (
        BareSystem(tmp_path, stores=3, sessions=3, record=NEW._replace(partitions=2)) as system,
        ExitStack() as ends,
    ):
        system.start(*system.stores, *system.sessions)
        for partition in (0, 1):
            system.take(f"session-{partition}", partition)
            system.until(f"session-{partition}", state="open")
        workers = []
        for place in "01":
            workers.append(
                ends.enter_context(subprocess.Popen([sys.executable, program, ",".join(system.addresses), TOKEN, place]))
            )
            ends.callback(workers[-1].kill)
        for session in system.sessions[:2]:
            system.until(session, workers=lambda groups: len(groups.get("mail", ())) == 2)
        asyncio.run(run(system, workers))
    assert service.peak == 3
