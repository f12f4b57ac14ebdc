"""What a repeated backup writes, and how much memory it needs. `pytest -s` shows the figures."""

import json
import random
import subprocess
import sys

import pytest

from trilogue.client import SyncClient
from trilogue.cluster import launch

pytestmark = pytest.mark.long

SESSIONS = 100
BODY_BYTES = 2_000
FILLER = random.Random(1)
WITH_PEAK_MEMORY = """
import re, sys
from trilogue.cli import main as cli
code = cli.run(sys.argv[1:])
print(re.search(r"VmHWM:\\s*(\\d+)", open("/proc/self/status").read())[1], file=sys.stderr)
sys.exit(code)
"""


def trilogue(*words):
    """Return a command's report, and its peak memory in MB."""
    done = subprocess.run([sys.executable, "-c", WITH_PEAK_MEMORY, *map(str, words), "--json"], capture_output=True, text=True)
    assert done.returncode == 0, done.stdout + done.stderr
    return json.loads(done.stdout), int(done.stderr.split()[-1]) * 1024 / 1e6


def fill(client, megabytes):
    for number in range(int(megabytes * 1e6 / BODY_BYTES)):
        if number % 1000 == 0:
            client.flush()
        client.post(f"room-{number % SESSIONS}", FILLER.randbytes(BODY_BYTES))
    client.flush()


def newest(client):
    return [client.history(f"room-{number}", last=3) for number in range(SESSIONS)]


@pytest.mark.parametrize("megabytes", [1000])
def test_one_percent_more_data_costs_at_most_five_percent_in_constant_memory(tmp_path, megabytes):
    data, place = tmp_path / "data", tmp_path / "backup"

    def back_up(step, to=place):
        """Return the bytes of the files that are new or changed, by the file system's account, and the peak memory."""
        before = {(path, path.stat().st_mtime_ns) for path in to.rglob("*")}
        report, peak = trilogue("backup", "--data", data, "--to", to, "--keep-for", "none")
        files = [path for path in to.rglob("*") if path.is_file()]
        written = sum(path.stat().st_size for path in files if (path, path.stat().st_mtime_ns) not in before)
        print(f"{step}: {written / 1e6:.1f} MB of {report['bytes_in_all'] / 1e6:.0f}, {len(files)} files, peak {peak:.0f} MB")
        assert report["warnings"] == []
        return written, peak

    settings = {"data": data, "in_process": True, "allow_tmpfs": True, "partitions": 4}
    with launch(**settings), SyncClient("ann") as client:
        fill(client, megabytes / 4)
        _, small_peak = back_up("A quarter of the data", tmp_path / "small")
        fill(client, megabytes * 3 / 4)
        first, peak = back_up("All data")
        assert peak < 1.3 * small_peak
        fill(client, megabytes / 100)
        assert back_up("1 % more")[0] <= first / 20
        fill(client, megabytes / 100)
        for number, share in enumerate((0.1, 0.4, 0.6, 0.9)):
            client.erase(f"room-{number}", int(share * megabytes * 1e6 / BODY_BYTES / SESSIONS))
        assert back_up("1 % more, and four erasures")[0] <= first / 20
    with launch(**settings, keep_bytes=f"{megabytes * 240}KB"), SyncClient("ann") as client:
        for _ in range(3):
            fill(client, megabytes / 100)
            assert back_up("1 % more, under retention")[0] <= first / 20
        expected = newest(client)
    report, peak = trilogue("restore", place, "--data", tmp_path / "restored")
    print(f"restore: {report['bytes'] / 1e6:.0f} MB, peak {peak:.0f} MB")
    with launch(**settings | {"data": tmp_path / "restored"}), SyncClient("ann") as client:
        assert newest(client) == expected


def test_24_states_of_a_growing_gigabyte_take_little_more_space_than_the_newest(tmp_path):
    data, place = tmp_path / "data", tmp_path / "backup"
    with launch(data=data, in_process=True, allow_tmpfs=True, partitions=4), SyncClient("ann") as client:
        fill(client, 990)
        for run in range(24):
            fill(client, 10 * 1.01**run)
            trilogue("backup", "--data", data, "--to", place, "--keep-for", "7d")
        trilogue("backup", "--data", data, "--to", tmp_path / "newest")
    kept, alone = (sum(512 * path.stat().st_blocks for path in one.rglob("*")) for one in (place, tmp_path / "newest"))
    print(f"24 states take {kept / 1e6:.0f} MB, and the newest alone {alone / 1e6:.0f} MB: {kept / alone:.3f} times as much")
    assert kept <= 1.5 * alone
    report, _ = trilogue("verify", "--backup", place)
    assert [state["ok"] for state in report["states"]] == [True] * 24
