"""Walks through JSON text of any size, and finds the source text of values. A repeated key in an object is an error."""

from __future__ import annotations

import json
import re
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import IO, Any, Final

from trilogue.cluster.importing.text_lines import LINE_CHARACTERS_MAX

READ_AHEAD_CHARACTERS: Final = 1 << 16
_SPACE: Final = re.compile("[ \t\r\n\ufeff]*")  # Concatenated files have several byte order marks.


def repeated_key(key: str) -> ValueError:
    """Return the error for an object that has this key twice."""
    return ValueError(f"the key {key[:60]!r} occurs twice in one object: keep one")


def _without_duplicates(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
    record = dict(pairs)
    if len(record) < len(pairs):
        seen = set()
        for key, _ in pairs:
            if key in seen:
                raise repeated_key(key)
            seen.add(key)
    return record


decode_at: Final = json.JSONDecoder(object_pairs_hook=_without_duplicates).raw_decode
decode: Final = json.JSONDecoder(object_pairs_hook=_without_duplicates).decode
_skip_at: Final = json.JSONDecoder().raw_decode


class SourceTexts:
    """The source texts of the values within a valid JSON object or array. Each part of it is scanned once per level."""

    def __init__(self, text: str) -> None:
        self._text = text
        self._parts: dict[str | int, SourceTexts] | None = None

    def at(self, keys: Sequence[str | int]) -> str:
        """Return the text of the value to which these keys and indexes lead."""
        found = self
        for key in keys:
            if found._parts is None:
                found._parts = dict(_parts_of(found._text))
            found = found._parts[key]
        return found._text


def _parts_of(text: str) -> Iterator[tuple[str | int, SourceTexts]]:
    index = 0
    start = _next_value(text, 1)
    while text[start] not in "]}":
        key: str | int = index
        if text[0] == "{":
            key, end = _skip_at(text, start)
            start = _next_value(text, end)
        _, end = _skip_at(text, start)
        yield key, SourceTexts(text[start:end])
        start = _next_value(text, end)
        index += 1


def _next_value(text: str, at: int) -> int:
    while text[at] in " \t\r\n:,":
        at += 1
    return at


class ValueTooLong(ValueError):
    """A value does not end within the allowed number of characters."""


class JsonScanner:
    """Reads a text that is given in pieces, and holds only the current value in memory. Its methods raise `ValueError`."""

    def __init__(self, pieces: Iterator[str]) -> None:
        self._pieces = pieces
        self._text = ""
        self._at = 0
        self._lines_before = 0  # The number of line ends in the text that was dropped.
        self._copy: IO[str] | None = None
        self._copied = 0

    def line_of(self, error: Exception) -> int:
        """Return the line of a syntax error, or else the current line."""
        return self._lines_before + 1 + self._text.count("\n", 0, getattr(error, "pos", self._at))

    @contextmanager
    def copying_to(self, file: IO[str]) -> Iterator[None]:
        """Write the text that the block consumes to a file."""
        self._copy, self._copied = file, self._at
        yield
        file.write(self._text[self._copied : self._at])
        self._copy = None

    def elements(self) -> Iterator[None]:
        """Stop before each element of the next array. The caller consumes the element."""
        return self._entries("[", "]")

    def members(self) -> Iterator[tuple[str, str]]:
        """Yield each key of the next object, with its text. The caller consumes the value."""
        seen = set()
        for _ in self._entries("{", "}"):
            key, text = self.take()
            if not isinstance(key, str):
                raise json.JSONDecodeError("Expecting a name in quotes", self._text, self._at)
            if key in seen:
                raise repeated_key(key)
            seen.add(key)
            self.expect(":")
            yield key, text

    def _entries(self, opening: str, closing: str) -> Iterator[None]:
        self.expect(opening)
        if self.peek() != closing:
            yield
            while self.peek() == ",":
                self._at += 1
                yield
        self.expect(closing)

    def expect(self, character: str) -> None:
        """Consume this character."""
        if self.peek() != character:
            raise json.JSONDecodeError(f"Expecting {character!r}", self._text, self._at)
        self._at += 1

    def take(self, characters_max: int = LINE_CHARACTERS_MAX) -> tuple[Any, str]:
        """Consume the next value, and return it with its text. After `ValueTooLong`, nothing is consumed."""
        value, text = self._look(characters_max)
        self._at += len(text)
        return value, text

    def _look(self, characters_max: int) -> tuple[Any, str]:
        """Return the next value and its text, without consuming it."""
        self.peek()
        while True:
            size = len(self._text) - self._at
            try:
                value, end = decode_at(self._text, self._at)
            except json.JSONDecodeError as error:
                # Only an unfinished string is reported far from the end of the text.
                is_cut = error.pos > len(self._text) - 16 or error.msg.startswith("Unterminated")
                if is_cut and size >= characters_max:
                    raise ValueTooLong(f"a value has more than {characters_max:,} characters") from None
                if not (is_cut and self._fill(2 * size + 1)):
                    raise
            else:
                if end + 2 < len(self._text) or not self._fill(size + 1):  # A number may continue in the next piece.
                    return value, self._text[self._at : end]

    def peek(self) -> str:
        """Skip white space, and return the next character, or "" at the end."""
        self._at = self._skip_space(self._at)
        while self._at == len(self._text) and self._fill(1):
            self._at = self._skip_space(self._at)
        return self._text[self._at : self._at + 1]

    def _skip_space(self, at: int) -> int:
        space = _SPACE.match(self._text, at)
        return space.end() if space else at

    def _fill(self, characters: int) -> bool:
        """Read on until this many characters are unconsumed. Return False, and change nothing, if nothing was read."""
        size = len(self._text) - self._at
        if size >= characters:
            return False
        more = []
        while size < characters + READ_AHEAD_CHARACTERS and (piece := next(self._pieces, "")):
            more.append(piece)
            size += len(piece)
        if more:
            if self._copy is not None:
                self._copy.write(self._text[self._copied : self._at])
                self._copied = 0
            self._lines_before += self._text.count("\n", 0, self._at)
            self._text = "".join([self._text[self._at :], *more])
            self._at = 0
        return bool(more)
