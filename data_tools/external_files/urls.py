"""Hides the secrets that the URL of an object store may contain: its user part, and the values in its query."""

import re
from typing import Final
from urllib.parse import unquote

HIDDEN_TEXT: Final = "***"
PUBLIC_OPTIONS: Final = frozenset({"region", "scheme", "endpoint_override", "allow_bucket_creation", "anonymous"})
"""The query options whose values are shown."""
SECRET_CHARACTERS_MIN: Final = 4
"""Outside a URL, a shorter secret is not searched for, because it would match ordinary text."""

# A Redis URL never has secrets, and its errors must show its options.
_URL: Final = re.compile(r"\b(?!rediss?:)[A-Za-z][A-Za-z0-9+.-]{0,31}://\S*[^\s'\"):;,.]")
# A secret key may contain an unescaped "/", "?" or "@". So after a colon, everything up to the last "@" is the user part.
_USER: Final = re.compile(r"(?:[^/?:]*:.*|[^/?]*)@", re.DOTALL)


def _parts(url: str) -> list[tuple[str, bool]]:
    """Split a URL into (text, whether it may be secret)."""
    scheme, separator, rest = url.partition("://")
    parts = [(scheme + separator, False)]
    if user := _USER.match(rest):
        parts += [(user[0][:-1], True), ("@", False)]
        rest = rest[user.end() :]
    place, *options = re.split("(?=[?&])", rest) if "?" in rest or user else [rest]
    parts.append((place, False))
    for option in options:
        name, equals, value = option[1:].partition("=")
        is_public = name in PUBLIC_OPTIONS and "@" not in unquote(value)
        parts += [(option[0] + name + equals, False), (value, not is_public)] if equals else [(option[0], False), (name, True)]
    return parts


def shown_url(where: str) -> str:
    """Return a URL with its secrets replaced. A path is returned unchanged."""
    return "".join(HIDDEN_TEXT if is_secret and text else text for text, is_secret in _parts(where))


def has_unescaped_secret(url: str) -> bool:
    """Return whether an S3 URL's secret has a character that ends the user part. Its rest would be taken for a path."""
    user = _USER.match(url.removeprefix("s3://")) if url.startswith("s3://") else None
    return user is not None and any(character in user[0] for character in "/?#")


def without_secrets(text: str, *urls: str) -> str:
    """Hide the secrets of every URL in `text`. The secrets of `urls` are also hidden where they are quoted in pieces."""
    for url in urls:
        text = text.replace(url, shown_url(url))
        pieces = {piece for part, is_secret in _parts(url) if is_secret for piece in part.split(":")}
        for piece in sorted(pieces | {*map(unquote, pieces)}, key=len, reverse=True):
            if len(piece) >= SECRET_CHARACTERS_MIN:
                text = text.replace(piece, HIDDEN_TEXT)
    return _URL.sub(lambda found: shown_url(found[0]), text)
