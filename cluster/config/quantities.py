"""Parses durations, times and sizes as people type them, and formats them in the same notation.

Retention deletes messages permanently. So an ambiguous value (`6M`, `1,5h`, `3 months`) is refused with an explanation, and
so is a number without a unit.
"""

import math
import re
from datetime import UTC, datetime, timedelta
from fractions import Fraction
from typing import Final

from trilogue.actors.printable import printable_text
from trilogue.actors.protocol.errors import InvalidSettings
from trilogue.cluster.config.dates import read_moment

# The ClusterRecord stores 0 for "keep everything". Users may not pass 0, because it could also mean "keep nothing".
FOREVER, ALL = "forever", "all"
KEEP_S_MAX: Final = 36_500 * 86_400
KEEP_BYTES_MAX: Final = 1 << 60
TEXT_CHARACTERS_MAX: Final = 80

SECONDS: Final = {"d": 86_400, "h": 3_600, "m": 60, "s": 1}
BYTES: Final = {
    "TiB": 1 << 40,
    "TB": 10**12,
    "GiB": 1 << 30,
    "GB": 10**9,
    "MiB": 1 << 20,
    "MB": 10**6,
    "KiB": 1 << 10,
    "KB": 10**3,
    "B": 1,
}
KeepFor = str | timedelta
KeepBytes = str

_TIME_UNITS: Final = {
    name: Fraction(seconds)
    for names, seconds in (
        ("ms msec msecs millisecond milliseconds", Fraction(1, 1_000)),
        ("s sec secs second seconds", 1),
        ("m min mins minute minutes", 60),
        ("h hr hrs hour hours", 3_600),
        ("d day days", 86_400),
        ("w wk wks week weeks", 7 * 86_400),
        ("y yr yrs year years", 365 * 86_400),
    )
    for name in names.split()
}
_PREFIXES: Final = (("kilo", "kibi"), ("mega", "mebi"), ("giga", "gibi"), ("tera", "tebi"), ("peta", "pebi"))
_SIZE_UNITS: Final = dict.fromkeys(("", "b", "byte", "bytes"), 1) | {
    name: base**power
    for power, (decimal, binary) in enumerate(_PREFIXES, 1)
    for base, short, long in ((1_000, decimal[0], decimal), (1_024, f"{binary[0]}i", binary))
    for name in (short, f"{short}b", f"{long}byte", f"{long}bytes")
}
_NUMBER: Final = r"\d+(?:_\d{3})*(?:\.\d+)?|\.\d+"
_TERM: Final = re.compile(rf"({_NUMBER})\s*([A-Za-z]*)(?:,?\s+(?:and\s+)?)?")
_DATE: Final = re.compile(r"\d[-/:]\w|\d{8}[Tt]|\d\.\d+\.\d|\s\d{4}$")
_ISO_8601: Final = re.compile(r"P((?:[\d.]+[YMWD])*)(?:T((?:[\d.]+[HMS])+))?")


def parse_duration(text: str) -> Fraction:
    """Parse a duration such as `30d`, `30 days`, `1.5h`, `1h30m` or `PT90M` into seconds. Raises `ValueError`."""
    if iso := _ISO_8601.fullmatch(text.strip()):
        date_part, time_part = iso.groups("")
        text = date_part + time_part.lower()
    seconds, previous = Fraction(0), math.inf
    for number, name in _terms(text):
        if name == "M":
            raise ValueError("M could mean minutes or months")
        if name.lower() in ("mo", "mos", "mon", "month", "months"):
            raise ValueError("months differ in length, so give days")
        if (unit := _TIME_UNITS.get(name.lower())) is None:
            raise ValueError(f"{name!r} is not a unit of time" if name else "the unit is missing")
        if unit >= previous:
            raise ValueError("give each unit once, the largest first")
        seconds, previous = seconds + number * unit, float(unit)
    return seconds


def parse_time(text: str) -> datetime | timedelta:
    """Parse an age such as `10m`, or a date or time (`read_moment`), which may lack a time zone. Raises `ValueError`."""
    text = text.strip()
    if len(text) <= TEXT_CHARACTERS_MAX and _DATE.search(text):
        try:
            return read_moment(text, datetime.now(UTC))
        except OverflowError:
            raise ValueError("it is out of range") from None
    return timedelta(seconds=min(float(parse_duration(text)), KEEP_S_MAX))


def parse_size(text: str) -> Fraction:
    """Parse a size into bytes: `50G` or `50GB` (decimal), `50Gi` or `50GiB` (binary), or `50`. Raises `ValueError`."""
    (number, name), *others = _terms(text)
    if others:
        raise ValueError("it has more than one number")
    if (unit := _SIZE_UNITS.get(name.lower())) is None:
        raise ValueError(f"{name!r} is not a unit of size")
    return number * unit


def _terms(text: str) -> list[tuple[Fraction, str]]:
    """Split the text into one or more numbers, each with the unit after it."""
    text = text.strip()
    if len(text) > TEXT_CHARACTERS_MAX:
        raise ValueError("it is too long")
    if re.search(r"\d,\d", text):
        raise ValueError("a comma could separate decimals or thousands")
    terms, position = list[tuple[Fraction, str]](), 0
    while position < len(text) or not terms:
        if (term := _TERM.match(text, position)) is None:
            raise ValueError("it is negative" if text.startswith("-") else "it is not a number with a unit")
        number, unit = term.groups()
        terms.append((Fraction(number.replace("_", "")), unit))
        position = term.end()
    return terms


def seconds_of(value: KeepFor, option: str = "--keep-for") -> int:
    """Convert a string or a `timedelta` to seconds, rounded up. `forever` gives 0. Raises `InvalidSettings`."""
    if str(value).strip().lower() == FOREVER:
        return 0
    try:
        seconds, cause = value.total_seconds() if isinstance(value, timedelta) else parse_duration(str(value)), ""
    except ValueError as error:
        seconds, cause = 0, f" ({error})"
    if not 1 <= seconds <= KEEP_S_MAX:
        advice = f"write how long, as in 30d, 12h, 90m or 45s (1s to {KEEP_S_MAX // 86_400}d), or {FOREVER}"
        raise InvalidSettings(f"{option} {_shown(value)}: {advice}{cause}")
    return math.ceil(seconds)


def bytes_of(value: KeepBytes) -> int:
    """Parse a `--keep-bytes` value into bytes, or 0 for `all`. Raises `InvalidSettings`."""
    return 0 if str(value).strip().lower() == ALL else size_of("--keep-bytes", value, f", or {ALL}")


def size_of(option: str, value: str, or_else: str = "", *, needs_unit: bool = True) -> int:
    """Convert a size to bytes, rounded down. Raises `InvalidSettings`."""
    text = str(value).strip()
    try:
        size, cause = parse_size(text), ""
    except ValueError as error:
        size, cause = Fraction(0), f" ({error})"
    if size and needs_unit and not text[-1].isalpha():
        size, cause = Fraction(0), " (the unit is missing)"
    if not 1 <= size <= KEEP_BYTES_MAX:
        raise InvalidSettings(f"{option} {_shown(value)}: write how much, as in 50GiB or 500MB{or_else}{cause}")
    return int(size)


def _shown(value: object) -> str:
    return printable_text(str(value)) or "''"


def time_text(seconds: int) -> str:
    """Format seconds as a `--keep-for` value."""
    unit = next((unit for unit, size in SECONDS.items() if seconds % size == 0), "s")
    return f"{seconds // SECONDS[unit]}{unit}" if seconds else FOREVER


def bytes_text(size: int) -> str:
    """Format bytes as a `--keep-bytes` value."""
    unit = next((unit for unit, of in BYTES.items() if size % of == 0), "B")
    return f"{size // BYTES[unit]}{unit}" if size else ALL
