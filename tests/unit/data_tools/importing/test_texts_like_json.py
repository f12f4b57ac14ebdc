"""An import marks the texts that readers would take for JSON, and keeps what was JSON."""

import json
from pathlib import Path

import pytest

from trilogue.cluster import import_messages
from trilogue.testing import TestSystem

pytestmark = pytest.mark.real_clock

TEXT_ID = "1a9047ed7e87".ljust(32, "0")
PYTHON, RELAYED = "ann/" + "5f" * 16, "ann/e90c00000000" + "5f" * 10
ROWS = [
    ({"text": '"done"'}, True),
    ({"text": '{"text":"x"}'}, True),
    ({"body": "3.10"}, True),
    ({"body": '{"text":"x"}'}, False),
    ({"body": 42}, False),
    ({"text": {"text": "x"}}, False),
    ({"text": "Good morning"}, False),
    ({"text": "12,50", "sender_id": PYTHON}, True),
    ({"text": "12,50", "sender_id": RELAYED}, False),
    ({"text": '"done"', "sender_id": PYTHON}, False),
    ({"text": '"done"', "sender_id": f"ann/{TEXT_ID}"}, True),
]


def test_only_what_the_input_shows_to_be_text_is_marked(tmp_path: Path) -> None:
    (tmp_path / "rows").write_text("\n".join(json.dumps({"session": "s", "sender": "ann", **row}) for row, _ in ROWS))
    with TestSystem() as system:
        import_messages(tmp_path / "rows")
        assert [one.sender_id.endswith(TEXT_ID) for one in system.client.history("s")] == [is_text for _, is_text in ROWS]
