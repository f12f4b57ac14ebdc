"""An export continues when its partition's writer and the store that it reads from are lost."""

import asyncio
from pathlib import Path

import pyarrow.parquet as pq
import pytest

from local_system.bare import PATIENCE_S, TOKEN, BareSystem, serving
from trilogue.actors.protocol.limits import tuned
from trilogue.cluster.running.locate import LocatedSystem
from trilogue.data_tools.export.exporting import ExportSelection, export

SESSIONS, EACH = 40, 500


async def fill(system: BareSystem) -> None:
    async with system.client("ann") as client:
        for number in range(SESSIONS):
            await client.send_batch(f"room-{number:02d}", [bytes(1000)] * EACH)


@pytest.mark.guarantee("G2")
@pytest.mark.parametrize("fault", ["kill", pytest.param("pause", marks=pytest.mark.long)])
def test_export_is_complete_after_a_failover(tmp_path: Path, fault: str) -> None:
    async def fail_over() -> None:
        await asyncio.to_thread(system.take, "session-1", 0, 1)
        await asyncio.to_thread(system.until, "session-1", state="open")

    def progress(step: str) -> None:
        if "in 1 file" in step:
            for name in ("session-0", "store-1"):
                getattr(system, fault)(name)
            failovers.append(asyncio.create_task(fail_over()))

    async def export_all() -> None:
        async with asyncio.timeout(PATIENCE_S):
            known, small = LocatedSystem(system.addresses, TOKEN, None), tuned(part_rows_max=1000, export_file_rows_max=1000)
            await export(known, str(tmp_path / "export"), ExportSelection([], None), progress, small)
            [failover] = failovers
            await failover

    failovers = list[asyncio.Task[None]]()
    (tmp_path / "system").mkdir()
    with serving(tmp_path / "system", stores=4) as system:
        asyncio.run(fill(system))
        asyncio.run(export_all())
    rows = pq.read_table(tmp_path / "export", columns=["session", "seq"]).to_pylist()
    assert [(row["session"], row["seq"]) for row in rows] == [
        (f"room-{number:02d}", seq) for number in range(SESSIONS) for seq in range(1, EACH + 1)
    ]
