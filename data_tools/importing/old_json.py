"""The text that releases up to 0.3.0 stored for a typed value. It must never change.

The fingerprints (``staging``) hash this *former* text, so that an import by any release recognizes the imports of the others. A
stored message matches a row if it has either text. The former one differs from that of ``json_text`` in these ways:

- A `Map` is a list of pairs, unless it is a whole column. `RepeatedKeys` are an object with the last value of each key.
- A `SpelledFloat` is the rounded number, a decimal may have an exponent, and a time of day has no nanoseconds.
- NaN and the infinities are written as Python writes them.
"""

from datetime import time
from decimal import Decimal
from typing import Any

from trilogue.data_tools.importing.json_text import TEXTUAL, Map, NanosecondTime, RepeatedKeys, encode, key_of, text_of


def former_json_of(value: Any) -> str:
    """Return the former text of a value. Raises `TypeError`."""
    value = _former(value)
    return text_of(value) if isinstance(value, TEXTUAL) else value if isinstance(value, str) else encode(value)


def _former(value: Any) -> Any:
    if isinstance(value, Map):
        value = [*value.items()]
    elif isinstance(value, RepeatedKeys):
        value = dict(value)
    if isinstance(value, dict):
        return {key_of(key): _former(one) for key, one in value.items()}
    if isinstance(value, list | tuple):
        return [*map(_former, value)]
    if isinstance(value, NanosecondTime) and isinstance(value.coarse, time):
        return value.coarse
    return str(value) if isinstance(value, Decimal) else value
