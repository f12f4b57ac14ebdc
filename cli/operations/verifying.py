"""`trilogue verify`: choose the check for a running system, a stopped system or a backup's directory."""

from pathlib import Path
from typing import Any

from trilogue.cluster.files import read_record
from trilogue.cluster.restoring.places import Directory, is_backup
from trilogue.cluster.running.locate import data_unless_running, locate
from trilogue.cluster.terminal import Bars, run
from trilogue.cluster.verify.running_system import verify
from trilogue.cluster.verify.stopped_system import verify_down
from trilogue.data_tools.backups.checking import verify_backup


def verify_up_or_down(address: str | None, data: Path | None, bars: Bars) -> dict[str, Any]:
    """Return the report of `trilogue verify`. Read from the running stores, or from their directories if the system is down."""
    directory = run(data_unless_running(address, data))
    if directory is not None and (_is_backup(directory) or read_record(directory) is not None):
        return verify_directory(directory, bars)
    system = locate(address, data)
    system.trust.need_all_rights("read the stores")
    return run(verify(system, bars))


def verify_directory(data: Path, bars: Bars) -> dict[str, Any]:
    """Return the report for a backup or a stopped system. Raises the errors of `verify_down`."""
    return verify_backup(Directory(data), bars) if _is_backup(data) else verify_down(data, bars)


def _is_backup(data: Path) -> bool:
    place = Directory(data)
    return is_backup(place, place.files())
