"""*Shifted* ranges of a ``byte_delta``. Pure.

When a table loses its first rows, some of its buffers keep their contents, but none of their bytes. These are the shifts:

    0, bits             the range begins this many bits later, counted from the lowest. This describes bitmaps
    width, amount       the amount is added to each integer, which wraps around. This describes the offsets of texts and lists
    -width, code …      each integer is replaced by the code with that index. This describes renumbered categories

The integers are unsigned and little-endian, and their width is 1, 2, 4 or 8 bytes.
numpy is slow to load, so it is imported on first use.
"""

from typing import Any, Final

BITS: Final = 0
WIDTHS: Final = 1, 2, 4, 8
CODES_MAX: Final = 1 << 14


def shifted(old: bytes | memoryview, length: int, width: int, *numbers: int) -> bytes:
    """Return the first `length` bytes of `old` after the shift. A shift of bits reads one more byte."""
    import numpy as np

    if width == BITS:
        items, [bits] = _integers(old, 1)[: length + 1], numbers
        return bytes(((items[:-1] >> np.uint8(bits)) | (items[1:] << np.uint8(8 - bits))).data)
    items = _integers(old[:length], width)
    operand = np.array(numbers, items.dtype)
    return bytes((operand[items] if width < 0 else items + operand).astype(items.dtype, copy=False).data)


def invariant_of(buffer: memoryview, width: int) -> bytes:
    """Return a form of the buffer that a shift only moves.

    It has a byte for each bit, or the differences between neighbouring integers, or a byte that says whether those are equal.
    """
    import numpy as np

    if width == BITS:
        return np.unpackbits(np.frombuffer(buffer, "u1"), bitorder="little").tobytes()
    differences = np.diff(_integers(buffer, width))
    return bytes((differences == 0 if width < 0 else differences).data)


def codes_between(old: memoryview, new: memoryview, width: int) -> list[int]:
    """Return the codes that turn the integers of `old` into as many of `new`, or nothing if no short list does."""
    import numpy as np

    before, after = _integers(old, width), _integers(new, width)
    if not len(before) or int(before.max()) >= CODES_MAX:
        return []
    codes = np.zeros(int(before.max()) + 1, after.dtype)
    codes[before] = after
    return [*codes.tolist()] if np.array_equal(codes[before], after) else []


def _integers(buffer: bytes | memoryview, width: int) -> Any:
    import numpy as np

    return np.frombuffer(buffer, f"<u{abs(width)}", len(buffer) // abs(width))
