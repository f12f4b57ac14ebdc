"""Keeps the credentials in a source's URL out of every message."""

from __future__ import annotations

import re
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final
from urllib.parse import unquote

from trilogue.actors.protocol.errors import TrilogueError

HIDDEN: Final = "***"
PART_CHARACTERS_MIN: Final = 6
"""A shorter part of a secret is hidden only where the whole URL is quoted, because it may also be a word of the message."""
# A secret key may contain an unescaped slash, and a path may contain an @.
_USER: Final = re.compile(r"(?<=://)(?:[^/]*:(?![0-9]+/).*|[^/?]*)(?=@)", re.DOTALL)
_PARAMETER: Final = re.compile(r"(?<=[?&;])(?!(?:region|scheme|endpoint_override)=)([^=&;]*=)?([^&;]+)")


def without_secrets(url: str) -> str:
    """Return the URL without its user, its password and the values of its parameters. A path is returned as it is."""
    if "://" not in url:
        return url
    address, mark, query = _USER.sub(HIDDEN, url).partition("?")
    return address + _PARAMETER.sub(rf"\1{HIDDEN}", mark + query)


@contextmanager
def hiding_secrets(url: str) -> Iterator[None]:
    """Remove the URL's secrets from the errors of the block. Libraries quote the URL, or parts of it."""
    try:
        yield
    except (TrilogueError, OSError) as error:
        if (text := _cleaned(str(error), url)) == str(error):
            raise
        raise type(error)(text) from None


def _cleaned(text: str, url: str) -> str:
    if (shown := without_secrets(url)) == url:
        return text
    secrets = [*_USER.findall(url), *(value for _, value in _PARAMETER.findall(f"?{url.partition('?')[2]}"))]
    parts = {part for secret in secrets for part in (secret, *re.split("[:/]", secret))}
    text = text.replace(url, shown)
    for part in sorted({*parts, *map(unquote, parts)}, key=len, reverse=True):
        if len(part) >= PART_CHARACTERS_MIN:
            text = text.replace(part, HIDDEN)
    return text
