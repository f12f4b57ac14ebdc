"""`trilogue verify` for a stopped system: lock and read the stores' logs on this machine, without changing anything.

Damage on one store loses nothing, because `trilogue up` backfills the frames from other stores. So a damaged frame is reported
separately from a lost frame, which no store has. Damage that a store has already recovered from is only a note.
"""

import stat
import time
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import Any, NamedTuple

from trilogue.actors.journal.identity import read_identity, try_lock
from trilogue.actors.journal.media.files import FilesMedium, segment_path
from trilogue.actors.journal.media.redis_address import is_redis, parse_redis_url
from trilogue.actors.journal.medium import Medium
from trilogue.actors.journal.scan import Damage, Scanner
from trilogue.actors.protocol.errors import Corrupt, DataError, DirectoryUnusable, ProtocolError, Unavailable
from trilogue.actors.protocol.format.compacted_frame import header_of
from trilogue.actors.protocol.layout import generation_of, partition_number
from trilogue.actors.protocol.limits import DEFAULT_LIMITS
from trilogue.actors.store.contents import StoreContents
from trilogue.cluster.config import placement, settings
from trilogue.cluster.files import ClusterRecord, read_record, store_names
from trilogue.cluster.running.outside_stores import refuse_copy
from trilogue.cluster.terminal import Bars, shell_command_line
from trilogue.cluster.verify.log_checker import Findings, PartitionChecker

ANY_STORE = "the stores"


class ChainEntry(NamedTuple):
    """A frame, or the last frame of a span. `crc` is None if no store knows it."""

    frame_index: int
    crc: int | None


class ScannedStore(NamedTuple):
    name: str
    medium: Medium
    held: StoreContents
    scanner: Scanner

    @property
    def has_recovered(self) -> bool:
        """True if the store has restored every frame that it lost to damage."""
        return not self.scanner.lost and all(map(self.held.is_whole, self.held.state.partitions))


def verify_down(data: Path, bars: Bars) -> dict[str, Any]:
    """Return the report of `trilogue verify` for a stopped system, with `offline` set to true.

    Raises `Unavailable` if the directory has no data, and `DirectoryInUse` if a store is in use.
    """
    started = time.monotonic()
    record = read_record(data)
    if record is None:
        raise Unavailable(f"there is no data in {data}: name the directory with --data")
    if record.unmigrated:
        raise DirectoryUnusable(f"{data} is not migrated yet: `{shell_command_line('up', '--data', data)}` migrates it")
    refuse_copy(record, data)
    findings = Findings()
    damaged_files = dict[str, list[str]]()
    lost = 0
    with ExitStack() as opened:
        stores: list[ScannedStore] = []
        for number, name in enumerate(store_names(record), 1):
            bars.advance("reading the stores", number, len(store_names(record)))
            try:
                if (store := scan_store(data, record, name, opened)) is not None:
                    stores.append(store)
                else:
                    findings.notes.append(f"{name} has no log on this machine: it was not read")
            except (DataError, Unavailable) as error:
                findings.add("unreachable", name, str(error))
        if not stores and not findings.problem_count:
            findings.add("unreachable", ANY_STORE, "none has a log on this machine, so nothing was checked")
        for store in stores:
            for damage in store.scanner.damage:
                where = _where(record, store.name, damage)
                if store.has_recovered:
                    findings.notes.append(f"{where} is damaged, but its contents have already been restored")
                else:
                    findings.add("damaged", where, damage.what)
                    file = str(segment_path(store.medium.directory, damage.segment))
                    files = damaged_files.setdefault(store.name, [])
                    if file not in files and not record.server_of(store.name):
                        files.append(file)
        for partition in sorted({partition for store in stores for partition in store.held.partitions()}):
            if generation_of(partition) == record.layouts.serving.generation:
                lost += _check_partition(record, partition, stores, findings, bars)
    counts = {key: getattr(findings, key) for key in ("frames", "bytes", "messages", "skips", "sessions", "senders")}
    names, seconds = sorted(store.name for store in stores), time.monotonic() - started
    facts = {"cluster": record.cluster, "data": str(data), "partitions": record.partitions, "stores": names, "counts": counts}
    return findings.report(seconds, **facts) | {
        "offline": True,
        "damaged_files": damaged_files,
        "mendable": bool(damaged_files) and not lost,
    }


def scan_store(data: Path, record: ClusterRecord, name: str, opened: ExitStack, *, locks: bool = True) -> ScannedStore | None:
    """Lock and scan the store's log. Return None if the log is not on this machine. Raises `DataError` or `Unavailable`."""
    medium = _open_medium(data, record, name, opened, locks=locks)
    identity = read_identity(medium, cluster=record.cluster, log_id=record.log_id) if medium is not None else None
    if medium is None or identity is None:
        return None
    held = StoreContents(record.log_id, DEFAULT_LIMITS)
    scanner = Scanner(medium, identity, held.replay)
    scanner.run(medium.segments())
    for log in filter(record.layouts.has_dropped, [*held.state.partitions]):
        held.drop(log)
    return ScannedStore(name, medium, held, scanner)


def _open_medium(data: Path, record: ClusterRecord, name: str, opened: ExitStack, *, locks: bool) -> Medium | None:
    url = record.url_of(name)
    if is_redis(url):
        from trilogue.actors.journal.media.redis import RedisMedium

        directory = data / name
        if locks and directory.is_dir():
            opened.callback(try_lock(directory, allow_tmpfs=True).release)
        medium = RedisMedium(parse_redis_url(url), settings.redis_credentials(), directory, record.cluster, name)
        opened.callback(medium.close)
        return medium
    directory = Path(placement.own_directory(record, name, data))
    try:
        is_folder = stat.S_ISDIR(directory.stat().st_mode)  # `is_dir` would take an unreachable store for an absent one.
    except FileNotFoundError, NotADirectoryError:
        return None
    except OSError as error:
        raise DirectoryUnusable(f"{directory} cannot be read ({error.strerror})") from None
    if not is_folder:
        return None
    if locks:
        opened.callback(try_lock(directory, allow_tmpfs=True).release)
    return FilesMedium(directory)


def _check_partition(record: ClusterRecord, partition: int, stores: list[ScannedStore], findings: Findings, bars: Bars) -> int:
    """Check the partition's log, reading each frame from any store that has it. Return the number of lost frames."""
    number = partition_number(partition)
    if partition not in record.layouts.serving.logs:
        findings.add("misplaced", f"partition {number}", "the stores hold frames of this partition, which does not exist")
        return 0
    chain, lost = chain_of(partition, stores), 0
    checker = PartitionChecker(
        partition, record.partitions, {ANY_STORE: 1}, record.log_id, DEFAULT_LIMITS.frame_bytes_max, findings
    )
    end = chain[-1].frame_index if chain else 0
    for index, crc in chain:
        if index < checker.next_index(ANY_STORE):
            continue  # Another store's span has covered it.
        frame = next(copies_of(partition, index, crc, stores), None) if crc is not None else None
        if frame is None:
            checker.unreadable(ANY_STORE, "no store has an intact copy")
            lost += 1
        else:
            checker.take(ANY_STORE, [frame])
        bars.advance(f"partition {number}", index, end)
    checker.finish(end)
    findings.notes += [
        f"{store.name} lacks frames of partition {number}, such as frame {lacks[0]}: `trilogue up` backfills them"
        for store in stores
        if (lacks := store.held.state.partition(partition).lacks)
    ]
    return lost


def chain_of(partition: int, stores: list[ScannedStore]) -> list[ChainEntry]:
    """Return the log's frames and spans in order. The chain is traced back from the last frame."""
    states = [store.held.state.partition(partition) for store in stores]
    end = max(states, key=lambda state: (state.last_epoch, state.last_index))
    index = end.last_index
    crc: int | None = end.last_crc
    chain: list[ChainEntry] = []
    while index > 0:
        chain.append(ChainEntry(index, crc))
        held = (link for state in states if crc is not None and (link := state.link_at(index)) is not None)
        link = min((link for link in held if link.crc == crc or link.last > index), default=None)
        index, crc = (link.first - 1, link.prev_crc) if link is not None else (index - 1, None)
    return chain[::-1]


def copies_of(partition: int, index: int, crc: int, stores: list[ScannedStore]) -> Iterator[bytes]:
    """Yield the undamaged copies of a frame, and the spans that have it: the longest first, as in `chain_of`."""
    links = [(link, store) for store in stores if (link := store.held.state.partition(partition).link_at(index)) is not None]
    for link, store in sorted(links, key=lambda one: one[0].first):
        position = store.held.places[partition].at(index)
        if position is None or (link.crc != crc and link.last == index):
            continue
        try:
            frame = store.medium.read(*position)
            if header_of(frame, position.size).header_crc == link.crc:
                yield frame
        except Corrupt, ProtocolError:
            continue


def _where(record: ClusterRecord, name: str, damage: Damage) -> str:
    path = f"segment {damage.segment}" if is_redis(record.url_of(name)) else segment_path(Path(), damage.segment).name
    return f"{name} {path} bytes {damage.start}-{damage.end - 1}" if damage.end > damage.start else f"{name} {path}"
