"""What a journal keeps of the inputs of a step, and how a replay compares them. ``step_inputs`` has the rules."""

from collections.abc import Callable, Collection
from functools import cached_property, lru_cache, partial
from types import CodeType, FunctionType
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from zlib_ng.zlib_ng import crc32

from trilogue.commits.commit import pack
from trilogue.durable.replay.old_journals import differs_from_checksum
from trilogue.values.comparing.input_parts import Role
from trilogue.values.comparing.surroundings import Surroundings

if TYPE_CHECKING:
    from trilogue.values.comparing.step_inputs import InputReader, InputsReading

IN_PARTS: Final = -1
"""Stands in the place of the checksum, to mark a digest that has a part for each input."""
CHANGES_SHOWN_MAX: Final = 8
_BARE_ARGUMENTS_MAX: Final = 4
_BARE_INTEGER_MAX: Final = 1 << 63
_FUNCTIONS_CACHED_MAX: Final = 1_024
_ARGUMENT: Final = int(Role.ARGUMENT)
_new = tuple.__new__  # Much faster than a `NamedTuple`'s constructor, but it needs all fields.


class StoredInputs(NamedTuple):
    """The last fields of a step's `RequestOrigin` and `BASIS`. A stored record may lack any of them."""

    arguments: int | None = None  # `IN_PARTS`, or the checksum that ``old_journals`` describes.
    digest: bytes | None = None
    preview: str = ""


class Exemptions(NamedTuple):
    """What a replay need not compare: the inputs with these names, and an argument that is the step's key."""

    names: Collection[str] = ()
    key: str = ""


NO_EXEMPTIONS: Final = Exemptions()


class ChangedInputs(NamedTuple):
    """The inputs that differ, as each side has them. `labels` is sorted, and empty if the record cannot tell which they are."""

    labels: tuple[str, ...]
    recorded: str
    present: str


@lru_cache(_FUNCTIONS_CACHED_MAX)
def _bare_parameters(code: CodeType) -> tuple[str, ...] | None:
    """Return the positional parameters, unless they are many, or one may take a secret."""
    from trilogue.values.comparing.digests import is_secret_name  # It imports pydantic, which is slow to load.

    names = code.co_varnames[: code.co_argcount]
    return None if names[_BARE_ARGUMENTS_MAX:] or code.co_name == "<lambda>" or any(map(is_secret_name, names)) else names


class Inputs:
    """The inputs of the steps of one attempt. `is_alone` says whether the attempt has no other task."""

    def __init__(self, surroundings: Callable[[], Surroundings] = Surroundings, is_alone: Callable[[], bool] = bool) -> None:
        self._find_surroundings = surroundings
        self._is_alone = is_alone

    @cached_property
    def _surroundings(self) -> Surroundings:
        return self._find_surroundings()

    @cached_property
    def _reader(self) -> InputReader:
        from trilogue.values.comparing.step_inputs import InputReader  # It imports pydantic, which is slow to load.

        return InputReader(self._surroundings)

    def read(self, work: partial[Any], exempt: Exemptions = NO_EXEMPTIONS) -> tuple[StoredInputs, InputsReading | None]:
        """Return what to store before a step runs, and what to ask after its run unless that stays the same."""
        if not exempt.names and (bare := _of_numbers(work)) is not None:
            return bare, None
        reading = self._reader.read(work, *exempt, self._is_alone())
        return StoredInputs(IN_PARTS, reading.before_run(), reading.preview), reading if reading.changeable else None

    def misspelling(self, work: partial[Any], names: Collection[str]) -> str | None:
        """Describe one of these names that is no input of the step, if there is one."""
        if (found := self._reader.unknown_among(work, names)) is None:
            return None
        name, known = found
        advice = f"use one of {', '.join(map(repr, known))}" if known else "pass the argument by keyword, to give it a name"
        return f"uncompared={name!r} names no parameter, keyword, captured variable or field: {advice}"

    def difference(self, work: partial[Any], stored: StoredInputs, exempt: Exemptions = NO_EXEMPTIONS) -> ChangedInputs | None:
        """Return the inputs that differ, or None if they are equal as far as the record tells."""
        if stored.arguments != IN_PARTS:
            return self._difference_from_old(work, stored, exempt)
        assert stored.digest is not None
        if stored == _of_numbers(work):
            return None
        if not (changes := self._reader.read(work, *exempt, self._is_alone(), stored.digest).changes()):
            return None
        shown = changes[:CHANGES_SHOWN_MAX]
        recorded = ", ".join(f"{one.label}={one.recorded}" for one in shown if one.recorded is not None)
        present = ", ".join(f"{one.label}={one.present}" for one in shown if one.present is not None)
        return _changed({one.label for one in changes}, recorded, present)

    def _difference_from_old(self, work: partial[Any], stored: StoredInputs, exempt: Exemptions) -> ChangedInputs | None:
        if stored.digest is not None:
            from trilogue.values.comparing.old_step_inputs import labels_that_differ  # It imports pydantic.

            labels = labels_that_differ(self._reader, work, exempt.names, self._is_alone(), stored.digest)
            recorded = stored.preview
        else:
            differs = stored.arguments and differs_from_checksum(work, stored.arguments, self._surroundings)
            labels, recorded = [] if differs else None, "other inputs, of which its record has only a checksum"
        if labels is None:
            return None
        return _changed(labels, recorded, self._reader.read(work, *exempt, self._is_alone()).preview)


def _of_numbers(work: partial[Any]) -> StoredInputs | None:
    """Return quickly what a reading would find for a plain function that gets only a few integers, and otherwise None."""
    function, parts, preview = work.func, list[Any](), ""
    if type(function) is not FunctionType or work.keywords or function.__closure__ or function.__defaults__:
        return None
    if (names := _bare_parameters(function.__code__)) is None or len(names) != len(work.args) or function.__kwdefaults__:
        return None
    for name, one in zip(names, work.args, strict=False):
        if type(one) is not int or not -_BARE_INTEGER_MAX < one < _BARE_INTEGER_MAX:
            return None
        parts += [(name, _ARGUMENT, crc32(pack(one)), f"{one}")]
        preview += f", {name}={one}"
    return _new(StoredInputs, (IN_PARTS, pack((parts, ())), preview[2:]))


def _changed(labels: Collection[str], recorded: str, present: str) -> ChangedInputs:
    if present == recorded:
        present += f"{'; ' if present else ''}{min(labels, default='an argument')} differs where this does not show it"
    return ChangedInputs(tuple(sorted(labels)), recorded, present)
