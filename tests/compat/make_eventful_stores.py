"""Write `eventful_stores/`: stores of format 1, in files and on Redis, whose journals have every kind of record.

    PYTHONPATH=tests/support .venv/bin/python tests/compat/make_eventful_stores.py

The release runs with small segments. It loses a store, a witness and the end of a journal, and compacts what was trimmed. Its
Redis keys are saved in `data/redis.json`. The expected messages are recorded from the acks.
"""

import json
import os
import shutil
import signal
import subprocess
import sys
from pathlib import Path

import redis

import golden
import releases
from local_system.waiting import eventually

TARGET = Path(__file__).with_name("eventful_stores")
DEADLINE_S = 120
SMALL_SEGMENTS = (
    ("actors/protocol/limits.py", "journal_file_bytes: int = 64 * MIB", "journal_file_bytes: int = 64 * KIB"),
    ("actors/protocol/limits.py", "        self.check()\n", "        pass\n"),
    ("actors/redis_journal/replay.py", "PART_BYTES: Final = 8 * 1024 * 1024", "PART_BYTES: Final = 64 * 1024"),
)


def store(root, port):
    from trilogue.client import SyncClient

    data, sessions = root / "data", {}

    def command(*words):
        arguments = [sys.executable, "-m", "trilogue.cluster", *map(str, words), "--data", data]
        return subprocess.run(arguments, check=words[0] != "status", stdout=subprocess.PIPE).stdout

    def send(rounds):
        with SyncClient(sender="ann") as client:
            for _ in range(rounds):
                for name in ("bulk-0", "bulk-1", "bulk-2", "bulk-3", "kept-0", "kept-1", "kept-2", "kept-3"):
                    text = f"{name} {len(sessions.setdefault(name, []))} " * (150 if name.startswith("bulk") else 1)
                    sessions[name].append([client.send(name, text.encode()).seq, text])

    def until(holds, what):
        def stores():
            actors = json.loads(command("status", "--json"))["actors"].values()
            return [actor for actor in actors if actor["role"] == "store"]

        eventually(lambda: holds(stores()), DEADLINE_S, what)

    urls = [f"redis://127.0.0.1:{port}/{k}" if k % 2 == 0 else f"file://{data}/store-{k}" for k in range(1, 6)]
    data.mkdir()
    (data / "token").touch(0o600)
    (data / "token").write_text(golden.TOKEN + "\n")
    try:
        command("up", "--partitions", 2, "--timeout", DEADLINE_S, *(word for url in urls for word in ("--store", url)))
        send(20)
        for name in ("store-2", "store-3", "store-1"):
            os.kill(json.loads((data / "run.json").read_bytes())["processes"][name], signal.SIGKILL)
            send(5)
            until(lambda stores: sum(one["state"] == "open" for one in stores) == 5, "the store has restarted")
        command("down")
        (data / "store-4" / "witness.json").unlink()
        with max((data / "store-5").glob("*.trl")).open("r+b") as file:
            file.seek(-8, os.SEEK_END)
            file.write(b"torn end")
        command("up", "--timeout", DEADLINE_S)
        send(10)
        with SyncClient() as client:
            for name in ("bulk-0", "bulk-1", "bulk-2", "bulk-3"):
                client.trim(name, before=44)
                sessions[name] = sessions[name][43:]
        send(1)
        until(lambda stores: sum(one["journal"]["freed_bytes"] > 0 for one in stores) >= 4, "stores have compacted")
        command("verify")
    finally:
        command("down")
    keys = {}
    for database in (2, 4):
        server = redis.Redis(port=port, db=database)
        keys[database] = {
            key.decode(): {name.decode(): value.decode("latin-1") for name, value in server.hgetall(key).items()}
            for key in server.scan_iter()
        }
    (data / "redis.json").write_text(json.dumps(keys))
    (data / "sent.json").write_text(json.dumps(sessions))
    record = data / "cluster.json"
    record.write_text(record.read_text().replace(f":{port}/", ":@PORT@/"))


def main():
    """Run `store` on the release's code. Only this function runs on the current code, so its imports are local."""
    from make_golden import pack

    from local_system.system import directory_on_disk
    from redis_process import RedisServer
    from trilogue.bench.peers.servers import find_server

    scratch = directory_on_disk("trilogue-eventful-")
    code, root = releases.install(releases.FIRST, scratch / "code"), scratch / "files"
    for name, old, new in SMALL_SEGMENTS:
        path = code / "trilogue" / name
        path.write_text(path.read_text().replace(old, new))
    root.mkdir()
    path = os.pathsep.join(map(str, (code, Path(golden.__file__).parent)))
    environment = {**os.environ, "PYTHONPATH": path, "XDG_STATE_HOME": str(scratch), "RAY_USAGE_STATS_ENABLED": "0"}
    with RedisServer(find_server(), scratch / "redis", {"appendonly": "yes", "appendfsync": "always"}) as server:
        subprocess.run([sys.executable, __file__, root, str(server.port)], env=environment, check=True)
    TARGET.mkdir(exist_ok=True)
    pack(root, "data", TARGET / "data.tar.xz")
    shutil.rmtree(scratch)


if __name__ == "__main__":
    store(Path(sys.argv[1]), int(sys.argv[2])) if sys.argv[1:] else main()
