"""Records a step's exception, and rebuilds it. Every attempt gets the rebuilt one (``originals``)."""

from dataclasses import FrozenInstanceError
from typing import Any, Final

from trilogue.commits.calls.outcomes import error_of_failure, failure_behind, failure_in
from trilogue.values.exceptions import (
    PART_BYTES_MAX,
    fields_of,
    lineage_of,
    members_of,
    packed_args,
    packed_details,
    packed_fields,
    packed_objects,
    rebuilt,
    restore_fields,
    text_of,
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
    packed = packed_fields(fields) | packed_objects(fields) | (packed_details(error, fields) if failure is None else {})
    record = [lineage_of(error), text, packed_args(error), packed, [*map(describe, members_of(error))]]
    return record if failure is None else [*record, failure.to_outcome()]


def restore(record: list[Any]) -> Exception:
    """Rebuild a recorded exception."""
    names, text, args, fields, members = record[:_RECORD_FIELDS]
    if len(record) > _RECORD_FIELDS and (failure := failure_in(record[_RECORD_FIELDS])) is not None:
        restore_fields(error := error_of_failure(failure, is_replayed=True), fields)
        return error
    return rebuilt(names, text, args, fields, [*map(restore, members)], is_replayed=True)


def lineage_in(record: list[Any]) -> list[str]:
    """Return the names of a recorded exception's class and its bases, unless it is another call's failure."""
    names: list[str] = record[0]
    return names if len(record) == _RECORD_FIELDS else []


def thawed(error: Exception) -> Exception | None:
    """Return a copy of a frozen exception that can pass a `contextmanager`, which assigns its traceback. Otherwise None."""
    frozen: BaseException = error
    if isinstance(error, FrozenInstanceError) and error.__context__ is not None and "__traceback__" in str(error):
        frozen = error.__context__  # It has already met a `contextmanager`.
    try:
        frozen.__traceback__ = frozen.__traceback__
    except Exception:
        return restore(describe(frozen)).with_traceback(frozen.__traceback__)
    return None
