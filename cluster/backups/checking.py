"""`trilogue verify` for a backup: check each file against the manifest, and the logs like those of a store."""

from __future__ import annotations

import time
from typing import Any, Final

from trilogue.actors.protocol.errors import Corrupt
from trilogue.actors.protocol.layout import partition_number
from trilogue.actors.protocol.limits import DEFAULT_LIMITS
from trilogue.cluster.backups.manifest import FOLDER, BackupManifest
from trilogue.cluster.backups.pieces import evident_problems, read_piece
from trilogue.cluster.backups.places import BackupPlace, read_manifest
from trilogue.cluster.terminal import Bars
from trilogue.cluster.verify.log_checker import Findings, PartitionChecker

THE_BACKUP: Final = "the backup"


def verify_backup(place: BackupPlace, bars: Bars) -> dict[str, Any]:
    """Return a report with the keys of that for a stopped system, and `backup`: its time, or "" if that is unknown."""
    started = time.monotonic()
    findings = Findings()
    facts = {"cluster": "", "data": place.name, "partitions": 0, "stores": [FOLDER], "backup": ""}
    files = place.files()
    try:
        manifest = read_manifest(place, files)
    except Corrupt as error:
        findings.add("damaged", THE_BACKUP, str(error))
    else:
        facts |= {"cluster": manifest.record.cluster, "partitions": len(manifest.logs), "backup": manifest.made_at}
        findings.notes += filter(None, [manifest.doubt])
        named = dict(evident_problems(place, manifest, files))
        for path, problem in named.items():
            findings.add("damaged" if path in files else "missing", THE_BACKUP, f"{path} {problem}")
        _check_logs(place, manifest, set(named), findings, bars)
    counts = {key: getattr(findings, key) for key in ("frames", "bytes", "messages", "skips", "sessions", "senders")}
    report = findings.report(time.monotonic() - started, **facts, counts=counts)
    return report | {"offline": True, "damaged_files": {}, "mendable": False, "repairs": []}


def _check_logs(place: BackupPlace, manifest: BackupManifest, named: set[str], findings: Findings, bars: Bars) -> None:
    """Check each log up to its first bad piece, and the checksums of the rest. The files in `named` are known to be bad."""
    record = manifest.record
    for log in manifest.logs:
        checker = PartitionChecker(
            log.log, record.partitions, {THE_BACKUP: 1}, record.log_id, DEFAULT_LIMITS.frame_bytes_max, findings
        )
        is_whole = True
        for piece in log.pieces:
            try:
                frames = read_piece(place, piece)
            except Corrupt as error:
                is_whole = False
                if piece.path not in named:
                    findings.add("damaged", THE_BACKUP, str(error))
            if is_whole:
                checker.take(THE_BACKUP, frames)
            bars.advance(f"partition {partition_number(log.log)}", piece.end.frame, log.end.frame)
        if is_whole:
            checker.finish(log.end.frame)
