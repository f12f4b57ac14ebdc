"""The former place of ``client.calls.readable``."""

from trilogue.client.calls.readable import (
    call_text,
    continuation_in,
    continuation_text,
    duration_text,
    may_shorten,
    readable,
    result_json,
    schedule_text,
)

__all__ = [
    "call_text",
    "continuation_in",
    "continuation_text",
    "duration_text",
    "may_shorten",
    "readable",
    "result_json",
    "schedule_text",
]
