"""`trilogue verify`, which chooses the check for a running system, a stopped one or a backup, and `rescue` on a stopped one.

That rescue gives up the frames that no store has. It runs the system on a private Ray, because a running system backfills its
damaged stores, and discards a lost frame that an index lists. It waits for any other lost frame, so `replace_lost_frames`
writes placeholders before a second run.
"""

import contextlib
import tempfile
import time
from pathlib import Path
from typing import Any, Final

from trilogue.actors.protocol.errors import LaunchError, Unavailable
from trilogue.actors.runtime.private_files import copy_file
from trilogue.cluster.config.settings import settings_of
from trilogue.cluster.files import read_record, write_record
from trilogue.cluster.on_ray.launcher import start_isolated
from trilogue.cluster.rescue.lost_frames import replace_lost_frames
from trilogue.cluster.running.locate import LocatedSystem, data_unless_running, locate
from trilogue.cluster.running.status import gather, stores_in, writer_of
from trilogue.cluster.status_types import SystemStatus
from trilogue.cluster.terminal import Bars, run, shell_command_line
from trilogue.cluster.verify import running_system, stopped_system
from trilogue.data_tools.backups import checking, manifest
from trilogue.data_tools.backups.places import Directory


def verify_up_or_down(address: str | None, data: Path | None, bars: Bars) -> dict[str, Any]:
    """Return the report of `trilogue verify`. Read from the running stores, or from their directories if the system is down."""
    directory = run(data_unless_running(address, data))
    if directory is not None and (_is_backup(directory) or read_record(directory) is not None):
        return verify_directory(directory, bars)
    system = locate(address, data)
    system.trust.need_all_rights("read the stores")
    return run(running_system.verify(system, bars))


def verify_directory(data: Path, bars: Bars) -> dict[str, Any]:
    """Return the report for a backup or a stopped system. Raises the errors of `verify_down`."""
    return checking.verify_backup(Directory(data), bars) if _is_backup(data) else stopped_system.verify_down(data, bars)


def _is_backup(data: Path) -> bool:
    place = Directory(data)
    return manifest.is_backup(place, place.files())


START_TIMEOUT_S: Final = 180
LOSSY_START_TIMEOUT_S: Final = 30
"""After frames were lost, the first startup may never finish. Its timeout is this many seconds, plus the time needed to read
the stores."""
STALL_TIMEOUT_S: Final = 60
"""The repair stops when no store has received a frame for this many seconds."""
VERIFY_INTERVAL_S: Final = 1.0


def inspect_losses(data: Path, bars: Bars) -> dict[str, Any]:
    """Return the report of `trilogue verify` if some frames are on no store. Otherwise raise `Unavailable`."""
    report, record = verify_directory(data, bars), read_record(data)
    up = shell_command_line("up", "--data", data)
    if record is not None and record.places is not None and record.places.machines > 1:
        reason = "the system is down, and its stores are on several machines: start it with `trilogue up --ray-address ADDRESS`"
    elif unread := [problem for problem in report["problems"] if problem["kind"] == "unreachable"]:
        reason = f"the system is down, and {unread[0]['where']} cannot be read: {unread[0]['text']}"
    elif "backup" in report or not (_losses(report) or (report["damaged_files"] and not report["mendable"])):
        reason = f"the system is down, and no frame is lost: `{up}` starts it, and repairs damaged stores"
    else:
        return report
    raise Unavailable(f"nothing was changed: {reason}")


def discard_lost_frames(data: Path, before: dict[str, Any], bars: Bars) -> dict[str, Any]:
    """Repair the stores, and return the report of a final `trilogue verify`. Discarded frames are listed as problems.

    `before` is the result of `inspect_losses`. Raises `LaunchError` if the system does not start.
    """
    kept = {store: _keep_copies(data, store, files) for store, files in before["damaged_files"].items()}
    if (record := read_record(data)) is not None:
        write_record(data, record.set_back())
    with contextlib.suppress(LaunchError):
        _backfill(data, LOSSY_START_TIMEOUT_S + before["seconds"], bars)
    record = read_record(data)
    assert record is not None
    replace_lost_frames(data, record)
    _backfill(data, START_TIMEOUT_S + before["seconds"], bars)
    after = verify_directory(data, bars)
    after["notes"] += [f"{copies} has copies of the damaged files of {store}" for store, copies in kept.items()]
    discarded = [problem for problem in _losses(before) if problem not in after["problems"]]
    count = after["problem_count"] + len(discarded)
    return after | {"ok": count == 0, "problem_count": count, "problems": [*after["problems"], *discarded]}


def _backfill(data: Path, timeout_s: float, bars: Bars) -> None:
    with start_isolated(settings_of(data=data, allow_tmpfs=True), timeout_s) as cluster:
        _verify_until_intact(LocatedSystem.of(cluster.run_file), bars)


def _losses(report: dict[str, Any]) -> list[dict[str, str]]:
    return [problem for problem in report["problems"] if problem["kind"] == "lost"]


def _keep_copies(data: Path, store: str, files: list[str]) -> Path:
    """Copy a store's damaged files into a new directory, because the store may truncate or compact the originals at startup."""
    kept = Path(tempfile.mkdtemp(prefix=f"damaged-{store}-", dir=data))
    for file in filter(Path.is_file, map(Path, files)):
        copy_file(file, kept / file.name)
    return kept


def _verify_until_intact(system: LocatedSystem, bars: Bars) -> None:
    """Repeat `verify` until the system is intact or the backfill stalls. Reading a damaged frame triggers its backfill."""
    filled, deadline = -1, 0.0
    while True:
        report, status = run(running_system.verify(system, bars)), run(gather(system))
        previous, filled = filled, sum(store["frames_filled"] for store in stores_in(status["actors"]).values())
        if filled != previous:
            deadline = time.monotonic() + STALL_TIMEOUT_S
        if not (_is_damaged(report) or _is_backfilling(status)) or time.monotonic() > deadline:
            return
        time.sleep(VERIFY_INTERVAL_S)


def _is_damaged(report: dict[str, Any]) -> bool:
    return any(problem["kind"] in ("damaged", "missing", "unreachable") for problem in report["problems"])


def _is_backfilling(status: SystemStatus) -> bool:
    owners = [writer_of(partition, status["actors"]) for partition in status["partitions"]]
    return any(owner is None or len(owner["ranges"]) > 1 for owner in owners)
