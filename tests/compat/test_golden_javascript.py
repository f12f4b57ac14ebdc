"""The current JavaScript client continues from what each release's client stored, and runs that release's programs."""

import base64
import json
import re
import subprocess
import sys
from pathlib import Path
from urllib.parse import quote, unquote

import jwt
import pytest

import golden_javascript
import releases
from node_tests import DEADLINE_S, NODE
from redis_server import missing

pytestmark = [pytest.mark.part("gate"), pytest.mark.case(*{*releases.MIDDLE} - {releases.V0_4}, marks=pytest.mark.part("web"))]
"""The client of 0.4.0 is the oldest."""

RELEASES = sorted({path.parent.name for path in golden_javascript.FILES})
TSC = Path(sys.prefix) / "javascript_checks/node_modules/.bin/tsc"
USES_RELEASED_TYPES = """
import * as current from "./current/trilogue.js"
import type * as released from "./released.js"

type Options = released.Options & { getToken: () => string }
export const module: Omit<typeof released, "connect"> = current
export const connect: (options: Options) => Promise<released.Client> = current.connect
export const storage = (given: released.Storage): current.Storage => given
export const table = (given: current.Table): released.Table => given
export const events = (given: current.Events): released.Events => given
"""


@pytest.fixture(scope="module")
def gateway(tmp_path_factory):
    with golden_javascript.notebook_gateway(tmp_path_factory.mktemp("system")) as gateway:
        yield gateway


def sender_of(headers):
    if "trilogue-sender" in headers:
        return unquote(headers["trilogue-sender"])
    return jwt.decode(headers["authorization"].removeprefix("Bearer "), options={"verify_signature": False})["sub"]


@pytest.fixture(scope="module", params=golden_javascript.FILES, ids=lambda path: f"{path.parent.name}-{path.stem}")
def resumed(request, gateway, tmp_path_factory):
    """The golden record, and what the current client has shown while it emptied the outbox."""
    path, record = request.param, json.loads(request.param.read_text())
    with gateway.http() as http:
        for one in record["requests"]:
            body = base64.b64decode(one["body"])
            headers = one["headers"] | gateway.bearer(sender_of(one["headers"]))
            http.request(one["method"], gateway.url + one["path"], headers=headers, content=body).raise_for_status()
        [waiting] = [actor for actor in record["notes"] if actor.endswith("waiting")]
        http.post(f"result/Notebook/{quote(waiting)}/1/signals/go", json=True).raise_for_status()
    run, argument = golden_javascript.STORAGES[path.stem], {key: record[key] for key in ("member", "writtenAtMs", "messages")}
    shown, _ = run(gateway, path.parent.name, tmp_path_factory.mktemp("client"), "resume", argument, record["content"])
    return record, shown


def without_new_fields(found, released):
    """A later client may show more fields of an object."""
    if isinstance(found, dict) and isinstance(released, dict):
        return {key: without_new_fields(value, released[key]) for key, value in found.items() if key in released}
    if isinstance(found, list) and isinstance(released, list) and len(found) == len(released):
        return list(map(without_new_fields, found, released))
    return found


def test_the_outbox_the_rooms_and_their_messages_are_shown_offline_as_by_the_release(resumed):
    record, shown = resumed
    assert without_new_fields(shown["offline"], record["offline"]) == record["offline"]


def test_each_unsent_message_is_stored_once_and_in_order(resumed, gateway):
    record, shown = resumed
    with gateway.http() as http:
        stored = {room: http.get(f"stream/{quote(room)}").json() for room in record["messages"]}
    assert stored == {room: [*values, "later"] for room, values in record["messages"].items()}
    assert shown["outbox"] == []


def test_each_unsent_call_runs_once_and_in_order_and_its_result_is_delivered(resumed, gateway):
    record, shown = resumed
    with gateway.http() as http:
        assert {actor: http.get(f"actor/Notebook/{quote(actor)}/read").json() for actor in record["notes"]} == record["notes"]
    texts = {entry["id"]: entry["value"]["text"] for entry in record["offline"]["outbox"] if "call" in entry}
    outcomes = [(one["id"], one.get("result", one.get("seq"))) for one in shown["delivered"] if one["id"] in texts]
    # A started call is delivered with its seq, and each is the second call of its actor.
    assert sorted(outcomes) == sorted((id, 2 if text.startswith("started") else text) for id, text in texts.items())


def test_unsent_joins_and_read_positions_reach_the_member_s_other_devices(resumed):
    record, shown = resumed
    assert shown["positions"] == record["positions"]


@pytest.mark.parametrize("release", RELEASES)
def test_the_served_client_has_the_exports_and_the_types_of_the_release(release, gateway, tmp_path):
    """`make jscheck` checks that the client implements its declarations."""
    if not TSC.exists():
        missing("tsc")
    golden_javascript.download_client(gateway, tmp_path / "current")
    [declarations] = [path.read_text() for path in releases.install(release, tmp_path / "code").rglob("trilogue.d.ts")]
    (tmp_path / "released.d.ts").write_text(declarations)
    types = ", ".join(re.findall(r"^export (?:interface|type) (\w+)", declarations, re.MULTILINE))
    values = ", ".join(re.findall(r"^export (?:function|class|const) (\w+)", declarations, re.MULTILINE))
    (tmp_path / "program.ts").write_text(f'{USES_RELEASED_TYPES}export type {{ {types} }} from "./current/trilogue.js"\n')
    (tmp_path / "program.mjs").write_text(f'import {{ {values} }} from "./current/trilogue.js"\n')
    settings = ["--strict", "--noEmit", "--skipLibCheck", "--target", "es2023", "--module", "preserve"]
    for command in ([TSC, *settings, "program.ts"], [NODE, "program.mjs"]):
        done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=DEADLINE_S)
        assert done.returncode == 0, done.stdout + done.stderr
