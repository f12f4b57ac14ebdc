"""Unread counts as plain numbers, for tests in which no count is capped."""

from collections.abc import Mapping
from typing import Any


def numbers_of(counts: Mapping[str, Any]) -> dict[str, int]:
    """Take the result of `unread_counts`, or the JSON of `GET /v1/unread-counts`."""
    fields = {room: one if isinstance(one, dict) else one._asdict() for room, one in counts.items()}
    assert all(one["unread_capped"] is False for one in fields.values())
    return {room: one["unread"] for room, one in fields.items()}
