"""An import that is interrupted and repeated under the simulated faults."""

import asyncio
import contextlib
import itertools
from functools import partial
from random import Random

from real_shells.gateways import WithoutPrograms
from real_shells.seeded_run import FAULTS_END_S, PATIENCE_S, SystemRun
from real_shells.system import PORT, TOKEN
from real_shells.world import BEGIN_S, Process
from trilogue.client import Client, ImportConflict, Unavailable
from trilogue.cluster.files import SUPERVISOR
from trilogue.data_tools.importing.findings import InputFindings
from trilogue.data_tools.importing.loading import Loader
from trilogue.data_tools.importing.rows import Row
from trilogue.data_tools.importing.staging import Staging

FIRST_SEQS = {"plain": 1, "trimmed": 3_000_000, "crowded": 7, "contested": 1}


def more_rows(rng: Random, rows: dict[str, list[Row]]) -> None:
    for session, own in rows.items():
        for _ in range(rng.randrange(1, 60 if session == "crowded" else 4)):
            sender, body = f"user-{rng.randrange(50)}", rng.choice((b"same", b"same", rng.randbytes(3), None))
            own.append(Row(session, FIRST_SEQS[session] + len(own), sender, False, 1, body))


class ImportRun(SystemRun):
    """A growing input is imported repeatedly, and most imports are cancelled. Another client writes to one of its sessions."""

    SYSTEM = WithoutPrograms

    def play(self) -> list[str]:
        user = Process(self.world, "user", lambda _: None, self.system.network).create_task(self._use())
        self.inject_faults()
        self.world.run(4 * PATIENCE_S, until=user.done)
        return [*self.world.problems, *(user.result() if user.done() else ["stuck: the import does not end"])]

    async def _use(self) -> list[str]:
        rng, rows = self.world.rng, {session: list[Row]() for session in FIRST_SEQS}
        new_client = partial(Client, "live", address=f"{SUPERVISOR}:{PORT}", token=TOKEN, connect_timeout_s=100)
        async with new_client() as client:
            more_rows(rng, rows)
            await self._race(client, contested := rows.pop("contested"))
            while self.world.now < BEGIN_S + FAULTS_END_S + 1:
                with contextlib.suppress(TimeoutError, Unavailable):
                    async with asyncio.timeout(rng.choice((0.002, 0.005, 0.5))):
                        await self._import(client, rows)
                more_rows(rng, rows)
                await asyncio.sleep(rng.uniform(0, 0.8))
            await self._import(client, rows)
            found = []
            for session, own in rows.items():
                stored = await client.history(session, FIRST_SEQS[session] - 1, limit=10_000)
                if [(one.seq, one.sender, None if one.edit else one.body) for one in stored] != [
                    (row.seq, row.sender, row.body) for row in own
                ]:
                    found.append(f"different: session {session}")
            imported = [one.seq for one in await client.history("contested") if one.sender != "live"]
            return found + ["moved: session contested"] * (imported not in ([], [row.seq for row in contested]))

    async def _race(self, client: Client, rows: list[Row]) -> None:
        with contextlib.suppress(ImportConflict, Unavailable):
            await self._import(client, {"contested": rows}, before_storing=client.send("contested", b"live"))

    async def _import(self, client: Client, rows: dict[str, list[Row]], before_storing=None) -> None:
        findings = InputFindings("rows")
        with contextlib.closing(Staging(findings)) as staging:
            every = [*itertools.chain(*rows.values())]
            staging.add("row", range(len(every)), every)
            staging.arrange(lambda: None)
            loader = Loader(client, staging, findings, is_export=False)
            await loader.check(lambda: None)
            if before_storing is not None:
                await before_storing
            await loader.store(lambda: None)
