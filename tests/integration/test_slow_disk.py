"""A replica with a slow disk, with real processes."""

from pathlib import Path

import pytest

from local_system.bare import PATIENCE_S, serving
from local_system.waiting import eventually

from .conftest import read, send


@pytest.mark.long
def test_slow_replica_is_replaced_by_a_fast_spare_and_stays_out_until_it_is_fast(tmp_path: Path) -> None:
    with serving(tmp_path, stores=5) as system:
        sent: list[bytes] = []

        def is_replaced() -> bool:
            sent.append(b"%d" % len(sent))
            send(system, sent[-1])
            return sorted(system.status("session-0")["members"]) == ["store-2", "store-3", "store-5"]

        for store in ("store-1", "store-4"):
            (tmp_path / f"{store}.slow").touch()
        eventually(is_replaced, PATIENCE_S, "the fast spare store replaces the slow replica")

        system.kill("session-0")
        system.take("session-1", epoch=1)
        system.until("session-1", state="open", troubles=lambda found: {"store-1", "store-4"} <= found.keys())
        (tmp_path / "store-1.slow").unlink()
        system.until("session-1", troubles=lambda found: [*found] == ["store-4"])
        assert read(system) == sent
