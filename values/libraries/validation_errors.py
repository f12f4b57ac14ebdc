"""The stored form of the lines of a pydantic `ValidationError`. It omits their inputs, which may be large or secret."""

import sys
from typing import Any, Final

LINES_MAX: Final = 32
LINE_PART_CHARACTERS_MAX: Final = 200
_PLACE_PARTS_MAX: Final = 16


def describe_lines(error: BaseException) -> list[Any] | None:
    """Return ``[title, [[type, place, message] …]]``, or None for any other error."""
    if not isinstance(error, getattr(sys.modules.get("pydantic_core"), "ValidationError", ())):
        return None
    invalid: Any = error
    lines = invalid.errors(include_url=False, include_context=False, include_input=False)[:LINES_MAX]
    return [
        _cut(invalid.title),
        [[_cut(one["type"]), [*map(_cut, one["loc"][:_PLACE_PARTS_MAX])], _cut(one["msg"])] for one in lines],
    ]


def with_lines(cls: Any, title: str, lines: list[list[Any]]) -> Any:
    """Create a `ValidationError` of this class from what `describe_lines` has returned."""
    custom = sys.modules["pydantic_core"].PydanticCustomError
    return cls.from_exception_data(
        title, [{"type": custom(kind, text), "loc": (*at,), "input": None} for kind, at, text in lines]
    )


def _cut(part: str | int) -> str | int:
    return part[:LINE_PART_CHARACTERS_MAX] if isinstance(part, str) else part
