"""Records a step's exception, and rebuilds it for later attempts."""

from __future__ import annotations

import contextlib
from typing import Any, Final

import pydantic

from trilogue.client.calls.outcomes import error_of_failure, failure_behind, failure_in
from trilogue.client.values.exceptions import (
    PART_BYTES_MAX,
    bare_instance,
    fields_of,
    lineage_of,
    loaded_classes,
    members_of,
    packed_args,
    packed_fields,
    restore_fields,
    text_of,
    unpacked_args,
)

_RECORD_FIELDS: Final = 5


def describe(error: BaseException) -> list[Any]:
    """Return ``[class and its bases, text, args, {attribute: value}, sub-exceptions]``, omitting unstorable values.

    If the error is the `CallFailed` of a call that the step has made, that call's outcome is appended.
    """
    text = text_of(error, PART_BYTES_MAX, type(error).__name__)
    if isinstance(error, BaseExceptionGroup):
        text = text_of(error.message, PART_BYTES_MAX)  # `restore` adds the number of sub-exceptions again.
    fields = fields_of(error)
    failure = failure_behind(error)
    if failure is not None:
        fields.pop("_failure", None)
    record = [lineage_of(error), text, packed_args(error), packed_fields(fields), [*map(describe, members_of(error))]]
    return record if failure is None else [*record, failure.to_outcome()]


def restore(record: list[Any]) -> Exception:
    """Rebuild a recorded exception. If its class is not loaded or cannot be instantiated, use the nearest usable base class."""
    names, text, args, fields, members = record[:_RECORD_FIELDS]
    error = Exception(text)
    if len(record) > _RECORD_FIELDS and (failure := failure_in(record[_RECORD_FIELDS])) is not None:
        error = error_of_failure(failure)
    else:
        arguments = (text, [*map(restore, members)]) if members else unpacked_args(args, text)
        for cls in (*loaded_classes(names), Exception):
            with contextlib.suppress(TypeError):
                error = _build(cls, arguments, text)
                break
    restore_fields(error, fields)
    return error


def _build(cls: type[Exception], args: tuple[Any, ...], text: str) -> Exception:
    if cls is pydantic.ValidationError:
        return pydantic.ValidationError.from_exception_data(text, [])
    return bare_instance(cls, args)
