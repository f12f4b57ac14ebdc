"""Send requests to an ASGI application without a socket."""

import asyncio
import json
from functools import lru_cache
from typing import Any
from urllib.parse import unquote

from in_process_system import TOKEN
from trilogue.cluster.gateway import Gateway, owner_token


@lru_cache
def as_owner(system_token: str, name: str = "anonymous") -> dict[str, str]:
    """Return the header with an owner's token, which also outlasts the tests that move the clock."""
    return {"authorization": f"Bearer {owner_token(system_token, name, valid_s=1e9)}"}


class AsgiRequest:
    """An awaitable request in flight. A `value` that is not bytes is sent as JSON. In header names, `_` stands for `-`.

    To a gateway without key files, it carries an owner's token with the name `member`, unless it has an `authorization`.
    """

    def __init__(
        self, app: Any, method: str, path: str, value: Any = b"", member: object = "anonymous", **headers: object
    ) -> None:
        self.status, self.headers, self.body = 0, dict[str, str](), b""
        self.has_room = asyncio.Event()  # Clear this event to simulate a full socket buffer.
        self.has_room.set()
        self._incoming = asyncio.Queue[dict[str, Any]]()
        self._incoming.put_nowait(
            {"type": "http.request", "body": value if type(value) is bytes else json.dumps(value).encode()}
        )
        headers = {"host": "localhost", "content_type": "application/json", **headers}
        if isinstance(app, Gateway) and not app._keys and "authorization" not in headers:
            headers |= as_owner(app._system_token() if app._open_in else TOKEN, str(member))
        path, _, query = path.partition("?")
        path = path if path.startswith("/") else f"/v1/{path}"
        scope = {
            "type": "http", "method": method, "path": unquote(path), "raw_path": path.encode(),
            "query_string": query.encode(), "client": ("127.0.0.1", 1),
            "headers": [(name.replace("_", "-").encode(), str(text).encode()) for name, text in headers.items()],
        }  # fmt: skip
        self.task = asyncio.ensure_future(app(scope, self._incoming.get, self._take))

    async def _take(self, event: dict[str, Any]) -> None:
        await self.has_room.wait()
        self.status = event.get("status", self.status)
        self.headers |= {name.decode(): text.decode() for name, text in event.get("headers", ())}
        self.body += event.get("body", b"")

    def __await__(self) -> Any:
        yield from self.task.__await__()
        return self

    def leave(self) -> AsgiRequest:
        """Close the connection."""
        self._incoming.put_nowait({"type": "http.disconnect"})
        return self

    @property
    def was_read(self) -> bool:
        """Whether the application has read the request body."""
        return self._incoming.empty()

    @property
    def json(self) -> Any:
        return json.loads(self.body)

    @property
    def values(self) -> list[Any]:
        """The values that a streaming response has delivered so far."""
        return [value for line in self.body.splitlines() if line.startswith(b"data:[") for value in json.loads(line[5:])]


def producer(seq: int, epoch: int = 0) -> dict[str, object]:
    """Return the headers of a POST with a producer sequence number."""
    return {"producer_id": "p", "producer_epoch": epoch, "producer_seq": seq}
