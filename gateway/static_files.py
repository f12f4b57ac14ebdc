"""The files of the chat page, the JavaScript client and the console. They hold no data, so they need no token."""

import json
import mimetypes
from functools import cache
from pathlib import Path
from typing import Final

from trilogue.gateway.responses import HttpResponse

PAGE_HEADERS: Final = (
    (b"content-security-policy", b"default-src 'self'; frame-ancestors 'none'; base-uri 'none'"),
    (b"cache-control", b"no-cache"),
)
_FOLDERS: Final = {"/": "page", "/console/": "console/page"}
_CLIENT: Final = Path(__file__).parent / "javascript"
_KINDS: Final = {".js": "text/javascript", ".ts": "text/plain"}
"""The system's table may have other types for these, and a browser runs a module only with the right one."""


def static_file(path: str) -> HttpResponse | None:
    if path == "/console":  # The location is relative, because a proxy may serve the gateway under a prefix.
        return HttpResponse(308, [(b"location", b"console/")])
    return _files().get(f"{path}index.html" if path in _FOLDERS else path)


@cache
def _files() -> dict[str, HttpResponse]:
    paths = {
        prefix + file.name: file for prefix, folder in _FOLDERS.items() for file in (Path(__file__).parent / folder).glob("*.*")
    }
    modules = sorted(file.relative_to(_CLIENT).as_posix() for file in _CLIENT.rglob("*.js"))
    paths |= {f"/{name}": _CLIENT / name for name in (*modules, "trilogue.d.ts")}
    files = {path: _response(path, file.read_bytes()) for path, file in paths.items()}
    listing = "/trilogue/files.json"  # A service worker caches the modules that it lists.
    return files | {listing: _response(listing, json.dumps(modules).encode())}


def _response(path: str, content: bytes) -> HttpResponse:
    kind = _KINDS.get(Path(path).suffix) or mimetypes.guess_type(path)[0] or "text/plain"
    return HttpResponse(200, [(b"content-type", f"{kind}; charset=utf-8".encode()), *PAGE_HEADERS], content)
