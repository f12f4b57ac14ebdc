"""An export waits for a partition that is unavailable for longer than a single request is retried."""

import asyncio
from typing import Any
from unittest import mock

import pyarrow.parquet as pq
import pytest

from in_process_system import System, in_system
from trilogue.actors.protocol.errors import Unavailable
from trilogue.actors.protocol.limits import tuned
from trilogue.actors.store.reader import StoreReader
from trilogue.data_tools.export.exporting import ExportSelection, export


@pytest.mark.part("programs")
@pytest.mark.parametrize("outage_s", [80, 180])
@in_system
async def test_an_export_outlasts_an_outage_of_up_to_two_minutes(system: System, tmp_path_factory: Any, outage_s: int) -> None:
    place, outage = tmp_path_factory.mktemp("export"), mock.patch.object(StoreReader, "_ask", side_effect=Unavailable("down"))

    def progress(step: str) -> None:
        if "in 1 file" in step:
            outage.start()
            asyncio.get_running_loop().call_later(outage_s, outage.stop)

    for _ in range(12):
        await system.client.send("room", bytes(1_000_000))
    small = tuned(part_rows_max=1, export_file_rows_max=1)
    exporting = export(system.known, str(place), ExportSelection([], None), progress, small)
    try:
        if outage_s > 120:
            with pytest.raises(Unavailable, match="down"):
                await exporting
        else:
            report = await exporting
            assert (report["messages"], report["sessions"]) == (12, 1)
            assert sorted(pq.read_table(place, columns=["seq"])["seq"].to_pylist()) == [*range(1, 13)]
    finally:
        outage.stop()
