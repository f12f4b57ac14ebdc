"""Carries the report of the head's guard through Ray's key-value store, from which the stores read it for `doctor`."""

import contextlib
import json
import os
from typing import Any, Final

from trilogue.cluster.config.ray_settings import NODE_MARK
from trilogue.cluster.ray_support.ray_internals import private_name

GUARD_KEY: Final = b"trilogue/head-guard"
ANSWER_S_MAX: Final = 2


def gcs_client() -> Any:
    """Return this process's client of Ray's head, or None if it has none yet. Ray's public calls have no timeout."""
    loss = "the guard of the head learns of no new machines, and reports nothing"
    get_client = private_name("ray.experimental.internal_kv", "internal_kv_get_gcs_client", loss)
    return None if get_client is None else get_client()


def guard_facts() -> dict[str, Any]:
    """Return `head_guard` for a `checkup` on `trilogue node`: the report, {} without one, or None if the head is silent."""
    if NODE_MARK not in os.environ:
        return {}
    with contextlib.suppress(Exception):  # The client's errors differ between versions of Ray.
        return {"head_guard": json.loads(gcs_client().internal_kv_get(GUARD_KEY, None, timeout=ANSWER_S_MAX) or "{}")}
    return {"head_guard": None}
