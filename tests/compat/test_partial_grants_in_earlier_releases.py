"""Release 0.8.0 does not know a grant that begins after a seq, and must not take it for one of the whole session."""

import json
import subprocess
import sys

import releases
from trilogue.actors.protocol.format.grants import GrantTable, PartialGrant, change_bodies

READER = """
import json, sys
from trilogue.actors.protocol.format import grants
assert not hasattr(grants, "PartialGrant")
table = grants.GrantTable(int(sys.argv[1]))
for body in sys.argv[2:]:
    table.take(body.encode())
print(json.dumps(table.levels))
"""


def test_release_0_8_takes_a_partial_grant_for_a_revocation(tmp_path):
    def read_by_release(trimmed, bodies):
        command = [sys.executable, "-c", READER, str(trimmed), *map(bytes.decode, bodies)]
        return json.loads(subprocess.check_output(command, cwd=code, env={"PYTHONPATH": str(code)}))

    code = releases.install(releases.V0_8, tmp_path)
    log = change_bodies({"a": "write", "b": "read"}) + change_bodies({"a": PartialGrant("write", 7)})
    table = GrantTable()
    for body in log:
        table.take(body)
    assert read_by_release(0, log) == read_by_release(len(log), table.snapshot()) == {"b": "read"}
