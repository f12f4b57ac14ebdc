"""The golden files are published with the source, so they reveal nothing about the machine that wrote them."""

import json
import re
import socket
import tarfile

import pytest

import golden
import golden_javascript
import left_data

ARCHIVES = sorted(golden.FOLDER.glob("*/*.tar.xz"))
ABSOLUTE_PATH = re.compile(rb"/(?:tmp|var|home|root|usr|opt|srv|mnt|work|Users|private)/[ -~]*")
ADDRESS = re.compile(rb"\.\d{1,3}\.\d{1,3}\.\d{1,3}")
HEX_SECRET = re.compile(rb"[0-9a-f]{64}")
CHECKSUM = re.compile(rb'(?:"sha256": |\[|, )"[0-9a-f]{64}"')
"""In a backup's manifest, where the token and the settings are escaped text."""


def private_details(name, content):
    """Find everything in a file that may be a path, an address, a host name or a secret."""
    content = content.rstrip(b"\0")
    found = ABSOLUTE_PATH.findall(content) + ADDRESS.findall(content.replace(b"127.0.0.1", b""))
    host = socket.gethostname().encode()
    if len(host) >= 8 and host in content:  # A shorter name occurs in binary data by chance.
        found.append(host)
    if name.endswith(("token", ".pem", ".key")) and content.strip() != golden.TOKEN.encode():
        found.append(content)
    if name.endswith(".json"):
        found += HEX_SECRET.findall(CHECKSUM.sub(b"", content) if "/manifest-" in name else content)
    return found


@pytest.mark.parametrize(
    "path", [*ARCHIVES, *sorted(left_data.FOLDER.iterdir())], ids=lambda path: f"{path.parent.name}/{path.name}"
)
def test_archives_contain_no_private_data(path):
    """Private data means a path, an address, a file owner or a real secret."""
    with tarfile.open(path, "r:xz") as archive:
        for member in archive:
            assert (member.uid, member.gid, member.uname, member.gname) == (0, 0, "", "")
            assert private_details(member.name, archive.extractfile(member).read()) == [], member.name


@pytest.mark.parametrize(
    ("name", "content"),
    [
        ("journal.trl", b'\x92File "/home/ann/shop.py"\0\0'),
        ("register.db", b"\xab10.1.2.3:7000"),
        ("data/token", b"hunter2\n"),
        ("run.json", b'{"token": "%s"}' % (b"5e" * 32)),
        ("store-1/manifest-1.json", b'{"files": {"token": "%s"}}' % (b"5e" * 32)),
    ],
)
def test_the_privacy_check_detects_each_kind_of_private_data(name, content):
    assert private_details(name, content)


@pytest.mark.parametrize("release", golden.RELEASES)
def test_expected_json_contains_no_private_data(release):
    """Each release must also have all its archives."""
    record = (golden.FOLDER / release / "expected.json").read_bytes()
    # The limited token is no secret: `test_golden.py` shows that it is derived from the fake token.
    limited_token = json.loads(record).get("facts", {}).get("limited token", "")
    assert private_details("expected.json", record.replace(limited_token.encode(), b"")) == []
    optional = {"backup": ["backup"], "division": ["divided", "divided-export"], "imported_grants": ["grants-export"]}
    optional |= {"sales": ["states-export"], "moves": ["left", "receiving", "move-export", "arrived"]}
    parts = {"data", "outbox", "export"}.union(*(optional.get(feature, ()) for feature in json.loads(record)["features"]))
    assert {path.name for path in ARCHIVES if path.parent.name == release} == {f"{part}.tar.xz" for part in parts}


@pytest.mark.parametrize("path", golden_javascript.FILES, ids=lambda path: f"{path.parent.name}/{path.name}")
def test_the_storages_of_the_javascript_client_contain_no_private_data(path):
    assert private_details(path.name, path.read_bytes()) == []
