"""The deprecated `trilogue verify --repair`, which returns when the stores are intact again.

The repair starts the stopped system on a private Ray cluster, because a running system backfills its damaged stores. When
verification shows that the backfill is complete, the repair stops the system again.

A frame that no store has is lost. Starting the system discards such a frame, so the operator must pass `--accept-loss`. A lost
frame may also be missing from every index. The module `accept_loss` then writes a placeholder for it, and the system restarts.
"""

from __future__ import annotations

import contextlib
import tempfile
import time
from pathlib import Path
from typing import Any, Final

from trilogue.actors.protocol.errors import LaunchError
from trilogue.actors.runtime.private_files import copy_file
from trilogue.actors.status import StoreStatus
from trilogue.cli.operations.verifying import verify_directory
from trilogue.cluster.config.settings import settings_of
from trilogue.cluster.files import read_record, write_record
from trilogue.cluster.on_ray.launcher import start_isolated
from trilogue.cluster.on_ray.migration import migrate_data
from trilogue.cluster.on_ray.startup import start_lock
from trilogue.cluster.running.locate import LocatedSystem, data_unless_running, locate
from trilogue.cluster.running.status import gather, stores_in, writer_of
from trilogue.cluster.status_types import SystemStatus
from trilogue.cluster.terminal import Bars, run, shell_command_line
from trilogue.cluster.verify.accept_loss import replace_lost_frames
from trilogue.cluster.verify.running_system import verify

START_TIMEOUT_S: Final = 180
LOSSY_START_TIMEOUT_S: Final = 30
"""After frames were lost, the first startup may never finish. Its timeout is this many seconds, plus the time needed to read
the stores."""
STALL_TIMEOUT_S: Final = 60
"""The repair stops when no store has received a frame for this many seconds."""
VERIFY_INTERVAL_S: Final = 1.0


def repair_stores(address: str | None, data: Path | None, bars: Bars, *, accept_loss: bool) -> dict[str, Any]:
    """Repair the stores, and return the report of a final `trilogue verify`. Discarded frames are listed as problems.

    Raises `Unavailable` if there is no data, and `LaunchError` if the system does not start.
    """
    directory = run(data_unless_running(address, data))
    if directory is None:
        system = locate(address, data)
        system.trust.need_all_rights("read the stores")
        return _verify_until_intact(system, bars) | {"mendable": False, "repairs": []}
    with start_lock(directory):
        was_migrated = migrate_data(directory)
    before = verify_directory(directory, bars)
    if before["ok"]:
        return before
    if refusal := _refusal(directory, before, accept_loss=accept_loss, was_migrated=was_migrated):
        return before | {"notes": [*before["notes"], f"nothing was repaired: {refusal}"]}
    kept = {store: _keep_copies(directory, store, files) for store, files in before["damaged_files"].items()}
    if not before["mendable"]:
        if (record := read_record(directory)) is not None:
            write_record(directory, record.set_back())
        with contextlib.suppress(LaunchError):
            _backfill(directory, LOSSY_START_TIMEOUT_S + before["seconds"], bars)
        record = read_record(directory)
        assert record is not None
        replace_lost_frames(directory, record)
    stores = _backfill(directory, START_TIMEOUT_S + before["seconds"], bars)
    after = verify_directory(directory, bars)
    for store, copies in kept.items():
        if store in stores and store not in after["damaged_files"]:
            after["repairs"].append(_summary(stores[store], copies))
            after["notes"].append(f"{store} was repaired; {copies} has copies of its damaged files, and can be removed")
    discarded = [problem for problem in _losses(before) if problem not in after["problems"]]
    count = after["problem_count"] + len(discarded)
    return after | {"ok": count == 0, "problem_count": count, "problems": [*after["problems"], *discarded]}


def _backfill(data: Path, timeout_s: float, bars: Bars) -> dict[str, StoreStatus]:
    """Run the system until its stores are intact or the backfill stalls, and return the stores' status."""
    with start_isolated(settings_of(data=data, allow_tmpfs=True), timeout_s) as cluster:
        system = LocatedSystem.of(cluster.run_file)
        _verify_until_intact(system, bars)
        return stores_in(run(gather(system))["actors"])


def _losses(report: dict[str, Any]) -> list[dict[str, str]]:
    return [problem for problem in report["problems"] if problem["kind"] == "lost"]


def _refusal(data: Path, report: dict[str, Any], *, accept_loss: bool, was_migrated: bool) -> str:
    """Return the reason why the system must not be started for a repair, or an empty string if there is none."""
    record = read_record(data)
    if record is not None and record.places is not None and record.places.machines > 1:
        return "the stores are on several machines; `trilogue up --ray-address ADDRESS` backfills them over the network"
    if not report["damaged_files"] and not was_migrated:  # After a migration, damage shows only as missing records.
        return "no readable store is damaged"
    if not report["mendable"] and not accept_loss:
        command = shell_command_line("verify", "--data", data, "--repair", "--accept-loss")
        return f"some frames are on no store; look for older copies of the stores, or discard these frames with `{command}`"
    return ""


def _keep_copies(data: Path, store: str, files: list[str]) -> Path:
    """Copy a store's damaged files into a new directory, because the store may truncate or compact the originals at startup."""
    kept = Path(tempfile.mkdtemp(prefix=f"damaged-{store}-", dir=data))
    for file in filter(Path.is_file, map(Path, files)):
        copy_file(file, kept / file.name)
    return kept


def _summary(store: StoreStatus, kept: Path) -> dict[str, Any]:
    return {
        "store": store["name"],
        "frames": sum(partition["last_index"] for partition in store["partitions"].values()),
        "frames_from_others": store["frames_filled"],
        "kept": str(kept),
        "kept_bytes": sum(file.stat().st_size for file in kept.iterdir()),
    }


def _verify_until_intact(system: LocatedSystem, bars: Bars) -> dict[str, Any]:
    """Repeat `verify` until the system is intact or the backfill stalls. Reading a damaged frame triggers its backfill."""
    filled, deadline = -1, 0.0
    while True:
        report, status = run(verify(system, bars)), run(gather(system))
        previous, filled = filled, sum(store["frames_filled"] for store in stores_in(status["actors"]).values())
        if filled != previous:
            deadline = time.monotonic() + STALL_TIMEOUT_S
        if not (_is_damaged(report) or _is_backfilling(status)) or time.monotonic() > deadline:
            return report
        time.sleep(VERIFY_INTERVAL_S)


def _is_damaged(report: dict[str, Any]) -> bool:
    return any(problem["kind"] in ("damaged", "missing", "unreachable") for problem in report["problems"])


def _is_backfilling(status: SystemStatus) -> bool:
    owners = [writer_of(partition, status["actors"]) for partition in status["partitions"]]
    return any(owner is None or len(owner["ranges"]) > 1 for owner in owners)
