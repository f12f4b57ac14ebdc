"""The files of the chat page and of the console. They hold no data, so they need no token."""

from __future__ import annotations

import mimetypes
from functools import cache
from pathlib import Path
from typing import Final

from trilogue.cluster.gateway.responses import HttpResponse

PAGE_HEADERS: Final = (
    (b"content-security-policy", b"default-src 'self'; frame-ancestors 'none'; base-uri 'none'"),
    (b"cache-control", b"no-cache"),
)
_FOLDERS: Final = {"/": "page", "/console/": "console/page"}


def static_file(path: str) -> HttpResponse | None:
    """Return the response for a path below the gateway's root, or None if it names no file."""
    if path == "/console":  # The location is relative, because a proxy may serve the gateway under a prefix.
        return HttpResponse(308, [(b"location", b"console/")])
    return _files().get(f"{path}index.html" if path in _FOLDERS else path)


@cache
def _files() -> dict[str, HttpResponse]:
    files = {}
    for prefix, folder in _FOLDERS.items():
        for file in (Path(__file__).parent / folder).glob("*.*"):
            kind = f"{mimetypes.guess_type(file)[0] or 'text/plain'}; charset=utf-8"
            files[prefix + file.name] = HttpResponse(200, [(b"content-type", kind.encode()), *PAGE_HEADERS], file.read_bytes())
    return files
