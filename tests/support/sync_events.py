"""A strict model of a client of `GET /v1/sync`."""

import json
from typing import Any


class SyncView:
    """Applies a stream's events, and asserts that each may follow the earlier ones. `rows` is the resulting list of rooms."""

    def __init__(self) -> None:
        self.events: list[tuple[str, Any]] = []
        self.rows: dict[str, dict[str, Any]] = {}
        self.comments = 0
        self.is_ready = False
        self._rest = b""

    def feed(self, data: bytes) -> None:
        *blocks, self._rest = (self._rest + data).split(b"\n\n")
        for block in blocks:
            if block == b":":
                self.comments += 1
                continue
            name, value = block.splitlines()
            self.events.append((name.removeprefix(b"event: ").decode(), json.loads(value.removeprefix(b"data:"))))
            self._apply(*self.events[-1])

    def of(self, kind: str) -> list[Any]:
        """Return the data of all events of this kind."""
        return [value for name, value in self.events if name == kind]

    def field(self, name: str) -> dict[str, Any]:
        """Return this field of each room."""
        return {session: row.get(name) for session, row in self.rows.items()}

    def seqs(self, session: str) -> list[int]:
        """Return the seqs that `messages` events have carried."""
        return [one["seq"] for event in self.of("messages") if event["session"] == session for one in event["messages"]]

    def _apply(self, name: str, value: Any) -> None:
        assert (name == "hello") == (len(self.events) == 1)
        if name == "ready":
            assert not self.is_ready
            self.is_ready = True
        elif name == "rooms":
            for row in value:
                before = self.rows.get(row["session"], row)
                assert row["last_seq"] >= before["last_seq"]
                assert row["revision"] >= before["revision"]
                self.rows[row["session"]] = {**row}
        elif name == "removed":
            del self.rows[value["session"]]
        elif name not in ("hello", "problem", "polled", "outdated"):
            _change(self.rows[value["session"]], name, value)


def _change(row: dict[str, Any], name: str, value: Any) -> None:
    if name == "messages":
        seqs = [one["seq"] for one in value["messages"]]
        assert seqs == [*range(row["last_seq"] + 1, row["last_seq"] + 1 + len(seqs))]
        shown = [one for one in value["messages"] if "trilogue-quiet" not in one.get("headers", ())]
        row.update(last_seq=seqs[-1], last=[row["last"], *shown][-1])
    elif name == "edits":
        assert value["since"] == row["revision"] < value["revision"]
        assert all(one["seq"] <= row["last_seq"] for one in value["edits"])
        row.update(revision=value["revision"])
    elif name == "read":
        row.update(position=value["position"])
    else:
        assert name == "signal"
    if "unread" in value:
        row.update(unread=value["unread"], unread_capped=value.get("unread_capped"))
