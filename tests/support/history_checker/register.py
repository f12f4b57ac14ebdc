"""An independent, read-only parser of the register's acceptor files, written from the format description alone.

It imports nothing from trilogue. Each store has a `register.db`, an SQLite file with the tables `acceptor (id, cluster)`,
`charters (number, charter, crc)` and `cells (charter, key, cell, crc)`, where

    `charter`  is a voter set (in `cells`, only its number): msgpack [number, {store: acceptor id}]
    `cell`     is msgpack [voter set number, key, promised, accepted, value or nil]

A ballot is [n, proposer], and a value is [version, data, moved].

The key `partition/<p>` holds msgpack [epoch, writer, address, [[first, [[name, store, incarnation] …]] …]], which maps ranges
of the partition's log to stores. The current value is the one with the highest ballot in a majority of the newest voter set.
"""

import contextlib
import sqlite3
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import Any, NamedTuple
from zlib import crc32

import msgpack

KEY = "partition/"


class ReplicaRange(NamedTuple):
    """A log range. All `members` (name -> (store, incarnation)) hold the frames from `first` up to the next range."""

    first: int
    members: dict[str, tuple[str, int]]


class Ensembles(NamedTuple):
    """One partition's record in the register."""

    epoch: int
    ranges: tuple[ReplicaRange, ...]

    def of(self, index: int) -> ReplicaRange:
        """Return the range that contains the frame at `index`."""
        return next(range_ for range_ in reversed(self.ranges) if range_.first <= index)


class Register(NamedTuple):
    """The register's contents. `problems` lists the inconsistencies found."""

    voter_set: int
    acceptors: dict[str, str]
    partitions: dict[int, Ensembles]
    problems: list[str]


class _Acceptor(NamedTuple):
    """The contents of one acceptor file."""

    own_id: str
    voter_sets: dict[int, dict[str, str]]
    cells: dict[tuple[int, str], Any]


def read_register(directories: Sequence[Path]) -> Register:
    """Read the register from the acceptor files in these store directories."""
    problems: list[str] = []
    acceptors = {}
    for directory in directories:
        if (path := directory / "register.db").exists():
            acceptors[directory.name] = _read(path, problems)
    number = max((number for one in acceptors.values() for number in one.voter_sets), default=0)
    voter_set = next((one.voter_sets[number] for one in acceptors.values() if number in one.voter_sets), {})
    voters = [one for one in acceptors.values() if one.own_id in voter_set.values()]
    if voter_set and 2 * len(voters) <= len(voter_set):
        problems.append(f"{len(voters)} of the {len(voter_set)} acceptors of voter set {number} exist: no majority")
    keys = {key for one in acceptors.values() for _, key in one.cells if key.startswith(KEY)}
    partitions = {int(key.removeprefix(KEY)): chosen for key in keys if (chosen := _chosen(key, number, acceptors.values()))}
    return Register(number, voter_set, partitions, problems)


def _read(path: Path, problems: list[str]) -> _Acceptor:
    with contextlib.closing(sqlite3.connect(f"file:{path}?mode=ro", uri=True, timeout=10.0)) as database:
        [(own_id,)] = database.execute("SELECT id FROM acceptor").fetchall()
        voter_sets = database.execute("SELECT charter, crc FROM charters").fetchall()
        cells = database.execute("SELECT cell, crc FROM cells").fetchall()
    problems += [f"{path}: a row fails its CRC" for data, crc in (*voter_sets, *cells) if crc32(data) != crc]
    found = [msgpack.unpackb(data, raw=False) for data, _ in cells]
    return _Acceptor(
        own_id,
        dict(msgpack.unpackb(data, raw=False) for data, _ in voter_sets),
        {(voter_set, key): (accepted, value) for voter_set, key, _, accepted, value in found if value is not None},
    )


def _chosen(key: str, newest: int, acceptors: Iterable[_Acceptor]) -> Ensembles | None:
    """Return the highest-ballot value in the newest voter set that has one. A moved value also exists in the next set."""
    for number in range(newest, 0, -1):
        votes = [one.cells[number, key] for one in acceptors if (number, key) in one.cells]
        if votes:
            _, (_, data, _) = max(votes, key=lambda vote: vote[0])
            if not data:
                return None
            epoch, _, _, ranges = msgpack.unpackb(data, raw=False)
            return Ensembles(
                epoch,
                tuple(
                    ReplicaRange(first, {name: (store, incarnation) for name, store, incarnation in members})
                    for first, members in ranges
                ),
            )
    return None
