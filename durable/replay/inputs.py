"""What a journal keeps of the inputs of a step, and how a replay compares them. ``step_inputs`` has the rules."""

from collections.abc import Callable
from functools import cached_property, lru_cache, partial
from types import CodeType, FunctionType
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from zlib_ng.zlib_ng import crc32

from trilogue.durable.replay.old_journals import differs_from_checksum
from trilogue.values.comparing.surroundings import Surroundings

if TYPE_CHECKING:
    from trilogue.values.comparing.step_inputs import InputReader, InputsReading

NO_CHECKSUM: Final = 0
_BARE_ARGUMENTS_MAX: Final = 4
_BARE_INTEGER_MAX: Final = 1 << 64
_FUNCTIONS_CACHED_MAX: Final = 1_024
_new = tuple.__new__  # Much faster than a `NamedTuple`'s constructor, but it needs all fields.


class StoredInputs(NamedTuple):
    """The last fields of a step's `RequestOrigin` and `BASIS`. A stored record may lack any of them."""

    arguments: int | None = None  # The checksum that ``old_journals`` describes.
    digest: bytes | None = None
    preview: str = ""


@lru_cache(_FUNCTIONS_CACHED_MAX)
def _may_take_secret(code: CodeType) -> bool:
    from trilogue.values.comparing.previews import is_secret_name  # It imports pydantic, which is slow to load.

    return any(map(is_secret_name, code.co_varnames[: code.co_argcount]))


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

    def read(self, work: partial[Any]) -> tuple[StoredInputs, InputsReading | None]:
        """Return what to store before a step runs, and what to ask after its run unless that stays the same."""
        function, arguments = work.func, work.args
        if type(function) is FunctionType and not (work.keywords or arguments[_BARE_ARGUMENTS_MAX:] or function.__closure__):
            for one in arguments:  # This shortcut stores the digest that a reading would find.
                if type(one) is not int or not -_BARE_INTEGER_MAX < one < _BARE_INTEGER_MAX:
                    break
            else:
                if not (function.__defaults__ or function.__kwdefaults__ or _may_take_secret(function.__code__)):
                    crc = crc32((text := f"{[*arguments]}").encode())
                    return _new(StoredInputs, (NO_CHECKSUM, crc.to_bytes(4), text[1:-1])), None
        reading = self._reader.read(work, is_alone=self._is_alone())
        return StoredInputs(NO_CHECKSUM, reading.before_run(), reading.preview), reading if reading.has_parts else None

    def difference(self, work: partial[Any], stored: StoredInputs) -> tuple[str, str] | None:
        """Show a step's recorded and its present inputs, or return None if they are equal as far as the record tells."""
        if stored.digest is None and not (
            stored.arguments and differs_from_checksum(work, stored.arguments, self._surroundings)
        ):
            return None
        reading = self._reader.read(work, is_alone=self._is_alone())
        if stored.digest is None:
            return "other inputs, of which its record has only a checksum", reading.preview
        if (label := reading.differing(stored.digest)) is None:
            return None
        if (present := reading.preview) == stored.preview:
            present += f"{'; ' if present else ''}{label or 'an argument'} differs where this does not show it"
        return stored.preview, present
