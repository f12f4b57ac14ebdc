"""numpy's arrays and scalars. numpy is slow to load, so it is imported only when a stored value needs it.

An array's data is its items' bytes in C order. Its detail is ``[dtype, shape]``, with the dtype as in an `.npy` file. A scalar
that fits no built-in type is stored in the same way, with nil as its shape.

The data of an array of objects is the list of its items in C order, which have marks of their own. The same holds for numpy's
`StringDType`. Its detail has `coerce` as a third item, and its `na_object`, if it has one, follows the items.
"""

import math
import sys
import warnings
from collections.abc import Callable, Sequence
from datetime import date, timedelta
from itertools import islice
from typing import Any, Final

from trilogue.values.value_format import LARGE_BYTES_MIN, VALUE_BYTES_MAX, BadValue, Mismatch, over_limit_text

EMPTY_ARRAY_ROWS_MAX: Final = 1 << 16
"""An empty array has no bytes, whatever its other dimensions, but each of its rows becomes a list in JSON."""
OBJECTS: Final = "|O"
_STRINGS: Final = "T"
_DIMENSIONS_MAX: Final = 32
_BUILT_IN_CODES: Final = "?bBhHiIlLqQefdUS"
ITEMS_SHOWN_MAX: Final = 20
CHARACTERS_SHOWN_MAX: Final = 200


def is_numpy(cls: type) -> bool:
    """Whether `cls` is `numpy.ndarray` itself, or one of numpy's scalar types."""
    numpy = sys.modules.get("numpy")
    return numpy is not None and cls.__module__ == "numpy" and (cls is numpy.ndarray or issubclass(cls, numpy.generic))


def is_array(cls: type) -> bool:
    return cls.__name__ == "ndarray" and is_numpy(cls)


def is_numpy_scalar(cls: type) -> bool:
    return is_numpy(cls) and any(cls is load_numpy().dtype(code).type for code in _BUILT_IN_CODES)


def load_numpy() -> Any:
    import numpy

    return numpy


def dump_array(value: Any) -> tuple[memoryview, list[Any]]:
    """Return the data and the detail of an array or a scalar. Raises `BadValue`."""
    _check(value.dtype, value.shape)
    is_in_place = value.nbytes >= LARGE_BYTES_MIN and value.ndim and value.flags.c_contiguous
    data = value.reshape(-1).view("u1") if is_in_place else value.tobytes()
    return memoryview(data), [dtype_text(value.dtype), [*value.shape] if is_array(type(value)) else None]


def load_array(data: Any, detail: Any) -> Any:
    """Return a new, writable array, or a scalar. The input may be untrusted. Raises `BadValue`."""
    try:
        stored_dtype, shape = detail[:2]
        dtype = dtype_of(stored_dtype)
        _check(dtype, shape or ())
        array = load_numpy().frombuffer(data, dtype).reshape(shape or ()).copy()
    except (TypeError, ValueError, OverflowError, SyntaxError) as error:
        raise BadValue(f"the stored array is not valid: {error}") from None
    return array[()] if shape is None else array


def has_objects(value: Any) -> bool:
    return value.dtype.kind in "OT"


def dump_objects(value: Any, count: Callable[[int], None]) -> tuple[list[Any], list[Any]]:
    """Return the values to encode and the detail of an array that `has_objects`. Raises `BadValue`.

    `count` gets the bytes that each copy takes at least, and may raise.
    """
    _check_shape(value.shape)
    if value.size > VALUE_BYTES_MAX:  # Each item takes at least a byte.
        raise BadValue(over_limit_text("the array", value.size))
    if (dtype := value.dtype).kind == "O":
        return value.ravel().tolist(), [OBJECTS, [*value.shape]]
    items = []
    for item in value.flat:  # Each is a new string.
        count(len(item) if type(item) is str else 0)  # The bound has room for an encoder that counts it again.
        items.append(item)
    return items + ([dtype.na_object] if hasattr(dtype, "na_object") else []), [_STRINGS, [*value.shape], dtype.coerce]


def is_of_objects(detail: Any) -> bool:
    return type(detail) is list and detail[:1] in ([OBJECTS], [_STRINGS])


def load_objects(items: list[Any], detail: Any) -> Any:
    """Reverse `dump_objects`, given the decoded values. The input may be untrusted. Raises `BadValue`."""
    numpy = load_numpy()
    try:
        array = numpy.fromiter(items, object, len(items))
        if detail == [OBJECTS, [len(items)]]:
            return array
        stored_dtype, shape = detail[:2]
        _check_shape(shape)
        if stored_dtype == OBJECTS:
            return array.reshape(shape).copy()
        count = math.prod(shape)
        missing = {"na_object": items[count]} if len(items) == count + 1 else {}
        dtype = numpy.dtypes.StringDType(coerce=detail[2], **missing)
        return array[: len(items) - len(missing)].reshape(shape).astype(dtype)
    except (TypeError, ValueError, OverflowError, IndexError) as error:
        raise BadValue(f"the stored array is not valid: {error}") from None


def dtype_text(dtype: Any) -> Any:
    """Return the stored form of a dtype: text, or nested lists for a structured one."""
    return _nested(dtype.descr) if dtype.names else dtype.str


def dtype_of(stored: Any) -> Any:
    return load_numpy().lib.format.descr_to_dtype(_description(stored))


def _nested(description: Any) -> Any:
    return [*map(_nested, description)] if isinstance(description, list | tuple) else description


def _description(stored: Any) -> Any:
    if isinstance(stored, str):
        return stored
    return [(name, _description(kind), *map(tuple, shape)) for name, kind, *shape in stored]


def _check(dtype: Any, shape: Sequence[int]) -> None:
    if not is_storable(dtype):
        raise BadValue(f"an array with the dtype {dtype} cannot be stored: convert it with `tolist()` or `astype`")
    _check_shape(shape)
    if (size_bytes := math.prod(shape) * dtype.itemsize) > VALUE_BYTES_MAX:
        raise BadValue(over_limit_text("the array", size_bytes))


def _check_shape(shape: Sequence[int]) -> None:
    if len(shape) > _DIMENSIONS_MAX or any(type(one) is not int or one < 0 for one in shape):
        raise BadValue(f"an array's shape must have at most {_DIMENSIONS_MAX} sizes")
    if 0 in shape and math.prod(one or 1 for one in shape) > EMPTY_ARRAY_ROWS_MAX:
        raise BadValue(f"the other sizes of an empty array may multiply to at most {EMPTY_ARRAY_ROWS_MAX:,}")


def is_storable(dtype: Any) -> bool:
    """Whether the bytes of this dtype mean the same on every machine. Those of objects and of `longdouble` do not."""
    if not dtype.itemsize or dtype.hasobject:
        return False
    if dtype.names:
        return all(len(field) == 2 and is_storable(field[0]) for field in dtype.fields.values())  # A third item is a title.
    if dtype.subdtype:
        return is_storable(dtype.base)
    return dtype.kind in "biufcmMSUV" and dtype.char not in "gG"


def as_array(value: Any, kinds: Sequence[type], *, may_round: bool = False) -> Any:
    """Return the value as an array whose dtype is one of `kinds`, or any dtype if there are none. Raises `Mismatch`.

    The items must stay equal. With `may_round`, floats may lose precision, and text may become times or complex numbers.
    """
    numpy = load_numpy()
    found = type(value).__qualname__
    try:
        with warnings.catch_warnings(action="ignore"):
            array = numpy.asarray(value, object if [*kinds] == [numpy.object_] and type(value) is list else None)
            found = f"{found} of {array.dtype}"
            # numpy makes an array of objects from anything, so one must be given or declared.
            is_meant = has_objects(array) and (array is value or (numpy.object_ in kinds and array.ndim))
            if (is_meant or is_storable(array.dtype)) and (not kinds or issubclass(array.dtype.type, tuple(kinds))):
                return array
            for kind in kinds:
                converted = array.astype(_concrete(kind))
                may_be_stored = is_storable(converted.dtype) or (kind is numpy.object_ and array.ndim)
                if may_be_stored and _is_faithful(array, converted, may_round):
                    return converted
    except TypeError, ValueError, OverflowError:
        pass
    declared = " | ".join(one.__name__ for one in kinds) or "a regular array of numbers or text"
    raise Mismatch(f"the value is a {found}, but {declared} is declared, which cannot hold it exactly")


def _concrete(kind: type) -> Any:
    """Return a dtype for a scalar type, which may be abstract, such as `numpy.floating`."""
    numpy = load_numpy()
    return next((one for one in (numpy.float64, numpy.int64, numpy.uint64, numpy.complex128) if issubclass(one, kind)), kind)


def _is_faithful(array: Any, converted: Any, may_round: bool) -> bool:
    source, target = array.dtype.kind, converted.dtype.kind
    if not array.size or (may_round and source == "U" and target in "cMS"):
        return True
    if may_round and source in "iuf" and target in "fc":
        return bool(load_numpy().isfinite(converted).all())
    if may_round and source == "i" and target == "m":
        return True
    is_equal = are_equal_arrays(array, converted) and are_equal_arrays(array, converted.astype(array.dtype))
    return (source != "O" or target == "U") and is_equal


def are_equal_arrays(one: Any, other: Any) -> bool:
    """Whether two arrays have the same shape and equal items. NaN counts as equal to itself."""
    try:
        return one.shape == other.shape and bool(load_numpy().all((one == other) | ((one != one) & (other != other))))
    except TypeError, ValueError:
        return False


def are_equal_objects(one: Any, other: Any, are_equal: Callable[[Any, Any], bool]) -> bool:
    """Whether two arrays have the same shape, and items that `are_equal`. The `==` of objects may give no truth value."""
    return one.shape == other.shape and all(map(are_equal, one.ravel().tolist(), other.ravel().tolist()))


def as_lists(value: Any) -> Any:
    """Return an array or a scalar as nested lists of JSON's types and bytes. Times and complex numbers become text.

    Objects stay as they are. Raises `TypeError` for any other value.
    """
    if not is_numpy(type(value)):
        raise TypeError(f"a {type(value).__qualname__} has no JSON form")
    if value.dtype.kind == "M":
        return value.astype(str).tolist()
    if value.dtype.kind == "m":
        return value.astype("int64").tolist()
    return _plain(value.tolist()) if value.dtype.kind in "cV" else value.tolist()


def _plain(item: Any) -> Any:
    if isinstance(item, list | tuple):
        return [*map(_plain, item)]
    if is_numpy(type(item)):
        return as_lists(item)
    return str(item).strip("()") if isinstance(item, complex | date | timedelta) else item


def more(count: int, noun: str) -> list[Any]:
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
