"""An independent, read-only parser of a store on a Redis server, written from the format description alone.

It imports nothing from trilogue. It shares the record parser of ``journals``, because a log has the same bytes on a server as
in files. The store NAME has these keys:

    trilogue:{…/NAME}          a hash with `identity` (JSON with store, incarnation, log_id) and `segments` (their count)
    trilogue:{…/NAME}:STORE:1  strings: the segments
"""

import json
from typing import Any

import redis

from history_checker.journals import StoreContents, read_segments

STORE_CHARACTERS = 12


def read_redis_store(client: redis.Redis, name: str) -> StoreContents:
    """Read the contents of the store `name` from this server."""
    server: Any = client
    keys: list[bytes] = server.keys(f"trilogue:{{*/{name}}}")
    if len(keys) != 1:
        return StoreContents(name, damage=[f"{len(keys)} stores say that they are {name}"])
    identity = json.loads(server.hget(keys[0], "identity"))
    contents = StoreContents(name, identity=(identity["store"], identity["incarnation"]))
    prefix = f"{keys[0].decode()}:{identity['store'][:STORE_CHARACTERS]}:"
    numbers = range(1, int(server.hget(keys[0], "segments")) + 1)
    read_segments([(k, server.get(f"{prefix}{k}") or b"") for k in numbers], identity["log_id"], contents)
    return contents
