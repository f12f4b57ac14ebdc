"""Derives the configuration of each store and SessionActor from the system's desired state."""

from pathlib import Path
from typing import Any

from trilogue.actors.config import NOBODY, SessionConfig, StoreConfig
from trilogue.actors.net.addresses import join_address
from trilogue.cluster.config.placement import own_directory
from trilogue.cluster.files import Desired, store_names


def store_config(desired: Desired, name: str) -> StoreConfig:
    server = desired.record.server_of(name)
    return StoreConfig(
        directory=own_directory(desired.record, name, Path(desired.data)),
        allow_tmpfs=desired.allow_tmpfs,
        url=server,
        credentials=desired.credentials if server else NOBODY,
        **_shared_config(desired, name),
    )


def session_config(desired: Desired, name: str) -> SessionConfig:
    record, stores = desired.record, store_names(desired.record)
    return SessionConfig(
        stores=stores,
        copies=record.copies,
        min_copies=record.min_copies,
        first_stores=stores[: record.first_stores],
        keep_s=record.keep_s,
        keep_bytes=record.keep_bytes,
        keep_rules=tuple((pattern, keep_s, last) for pattern, keep_s, last in record.keep_rules),
        setbacks=(*record.setbacks,),
        **_shared_config(desired, name),
    )


def _shared_config(desired: Desired, name: str) -> dict[str, Any]:
    record = desired.record
    return {
        "name": name,
        "cluster_id": record.cluster,
        "log_id": record.log_id,
        "partitions": record.partitions,
        "layouts": record.divisions,
        "restore_id": record.restore_id,
        "ray_moves": record.ray_moves,
        "token": desired.token,
        "listen": join_address(desired.host, desired.places.ports.get(name, 0)),
        "data": desired.data,
        "system": record.label,
        "tls": record.tls,
        "mutual": record.mutual,
        "encrypts": record.encrypts,
    }
