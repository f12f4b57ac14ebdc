"""Converts numpy's numbers to Python's where a program passes a duration or a count. Pure; it does not import numpy."""

import dataclasses
from datetime import timedelta
from typing import Any, cast


def plain_number[T](value: T) -> T:
    """Return a scalar of numpy as an `int`, a `float` or a `timedelta`. Any other value is returned for the caller to check."""
    if type(value).__module__ != "numpy" or getattr(value, "ndim", None) != 0:
        return value
    number: Any = value
    plain: object = value
    if number.dtype.kind in "iu":
        plain = int(number)
    elif number.dtype.kind == "f":
        plain = float(number)
    elif number.dtype.kind == "m" and number.dtype.name.partition("[")[2] not in ("", "Y]", "M]"):  # Those have no length.
        plain = found if isinstance(found := number.astype("m8[us]").item(), timedelta) else value
    return cast(T, plain)


def make_fields_plain(instance: Any) -> None:
    for field in dataclasses.fields(instance):
        if (plain := plain_number(given := getattr(instance, field.name, None))) is not given:
            object.__setattr__(instance, field.name, plain)
