"""`trilogue verify` for a backup: check all snapshots' files against their manifests, and the newest logs like a store's."""

import time
from typing import Any, Final

from trilogue.actors.protocol.errors import Corrupt
from trilogue.actors.protocol.layout import partition_number
from trilogue.actors.protocol.limits import DEFAULT_LIMITS
from trilogue.cluster.files import time_of
from trilogue.cluster.restoring import FOLDER
from trilogue.cluster.terminal import Bars
from trilogue.cluster.verify.log_checker import Findings, PartitionChecker
from trilogue.data_tools.backups import manifest as manifests
from trilogue.data_tools.backups.destination import unexpired
from trilogue.data_tools.backups.places import BackupPlace

THE_BACKUP: Final = "the backup"


def verify_backup(place: BackupPlace, bars: Bars) -> dict[str, Any]:
    """Return a report with the keys of that for a stopped system, and two more.

    `backup` is the time of the newest snapshot, or "" if that is unknown. `states` lists all readable snapshots, the oldest
    first.
    """
    started = time.monotonic()
    check = _BackupCheck(place, bars)
    findings = check.findings
    facts = {"cluster": "", "data": place.name, "partitions": 0, "stores": [FOLDER], "backup": ""}
    snapshots = []
    paths = manifests.manifests_in(check.files)
    for number, path in enumerate(paths or [""]):
        try:
            manifest = manifests.read_manifest(place, path)
        except Corrupt as error:
            findings.add("damaged", THE_BACKUP, str(error))
            continue
        if number == 0:
            facts |= {"cluster": manifest.record.cluster, "partitions": len(manifest.logs), "backup": manifest.made_at}
            check.newest(manifest)
        else:
            bars.advance("earlier snapshots", number, len(paths) - 1)
        snapshots.append({"at": manifest.made_at, "bytes": manifest.size, "ok": check.is_whole(manifest)})
    counts = {key: getattr(findings, key) for key in ("frames", "bytes", "messages", "skips", "sessions", "senders")}
    report = findings.report(time.monotonic() - started, **facts, counts=counts)
    return report | {"offline": True, "damaged_files": {}, "mendable": False, "states": snapshots[::-1]}


class _BackupCheck:
    """Reads each piece once, however many snapshots share it."""

    def __init__(self, place: BackupPlace, bars: Bars) -> None:
        self.findings = Findings()
        self.files = place.files()
        self._place = place
        self._bars = bars
        self._is_sound: dict[str, bool] = {}  # by the path of a piece

    def newest(self, manifest: manifests.BackupManifest) -> None:
        """Check the copies, the list of earlier snapshots, and each log up to its first bad piece."""
        if manifest.doubt:
            self.findings.add("doubtful", THE_BACKUP, manifest.doubt)
        for path, problem in manifests.bad_copies(self._place, manifest):
            self._add(path, problem)
        # A run removes the expired snapshots before it writes its manifest.
        for snapshot in unexpired(manifest.earlier, manifest.keep_s, manifest.made_ms, int(1000 * time.time())):
            if snapshot.manifest not in self.files:
                self._add(snapshot.manifest, f"is missing, and with it the snapshot of {time_of(snapshot.made_ms)}")
        self._check_sizes(manifest)
        record = manifest.record
        for log in manifest.logs:
            checker = PartitionChecker(
                log.log, record.partitions, {THE_BACKUP: 1}, record.log_id, DEFAULT_LIMITS.frame_bytes_max, self.findings
            )
            for piece in log.pieces:
                if (frames := self._read(piece)) is None:
                    break
                checker.take(THE_BACKUP, frames)
                self._bars.advance(f"partition {partition_number(log.log)}", piece.end.frame, log.end.frame)
            else:
                checker.finish(log.end.frame)

    def is_whole(self, manifest: manifests.BackupManifest) -> bool:
        """Check the pieces that have not been read yet, and return whether the snapshot can be restored."""
        self._check_sizes(manifest)
        for piece in manifest.pieces:
            if piece.path not in self._is_sound:
                self._read(piece)
        return all(self._is_sound[piece.path] for piece in manifest.pieces)

    def _check_sizes(self, manifest: manifests.BackupManifest) -> None:
        for path, problem in manifests.bad_pieces(manifest, self.files):
            if path not in self._is_sound:
                self._is_sound[path] = False
                self._add(path, problem)

    def _read(self, piece: manifests.Piece) -> list[bytes] | None:
        if self._is_sound.setdefault(piece.path, True):
            try:
                return manifests.read_piece(self._place, piece)
            except Corrupt as error:
                self._is_sound[piece.path] = False
                self.findings.add("damaged", THE_BACKUP, str(error))
        return None

    def _add(self, path: str, problem: str) -> None:
        self.findings.add("damaged" if path in self.files else "missing", THE_BACKUP, f"{path} {problem}")
