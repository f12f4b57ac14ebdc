"""Shortens arrays and the cells of tables for a person. A last item says how much is left out."""

from itertools import islice
from typing import Any, Final

from trilogue.values.libraries.arrays import as_lists, is_array, is_numpy

ITEMS_SHOWN_MAX: Final = 20
CHARACTERS_SHOWN_MAX: Final = 200


def more(count: int, noun: str) -> list[Any]:
    """Return the last item of a shortened list, or nothing if `count` is 0."""
    return [f"… {count:,} more {noun}{'s' * (count > 1)}"] if count else []


def shortened(value: Any, items_max: int = ITEMS_SHOWN_MAX) -> Any:
    """Return the start of a numpy array or of parsed JSON. Each level shows half as many items as the one above."""
    if type(value) is list or (is_array(type(value)) and value.ndim):
        items = [shortened(one, items_max // 2) for one in value[:items_max]]
        return items + more(len(value) - len(items), "item")
    if type(value) is dict:
        first = {key: shortened(one, items_max // 2) for key, one in islice(value.items(), items_max)}
        return first | dict.fromkeys(more(len(value) - len(first), "item"))
    if type(value) is str and len(value) > CHARACTERS_SHOWN_MAX:
        return f"{value[:CHARACTERS_SHOWN_MAX]}…"
    return shortened(as_lists(value)) if is_numpy(type(value)) else value
