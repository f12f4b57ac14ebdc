"""Trains the actor of examples/parameter_server.py from Ray tasks while its workers, a store and its SessionActor are killed.

The weights must equal those of the same loop without trilogue, also in a restored backup, and the disk use must level off.
"""

import argparse
import contextlib
import os
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path
from random import Random
from unittest import mock

import numpy as np

from campaigns.on_ray import ray_faults
from campaigns.runner import Strike
from example_programs import imported
from local_system.system import LocalSystem
from local_system.waiting import eventually
from trilogue import SyncClient
from trilogue.actors.protocol.limits import DEFAULT_LIMITS

VICTIMS = "workers", "store", "writer"
WORKERS = 2
KEEP_FOR = "30s"
PATIENCE_S = 300

example = imported("parameter_server")
app, ParameterServer, LEARNING_RATE = example.app, example.ParameterServer, example.LEARNING_RATE


def gradient_at(weights: np.ndarray, update: int) -> np.ndarray:
    """The gradient depends on the weights, so a lost, repeated or stale update changes the final ones."""
    return weights - np.random.default_rng(update).random(len(weights), np.float32)


def train(update: int) -> int:
    with SyncClient() as client:
        server = client.actor(ParameterServer, "model")
        return server.apply(gradient_at(server.current(), update))


class WorkerProcesses:
    def __init__(self) -> None:
        self._processes: list[subprocess.Popen[bytes]] = []

    def replace(self) -> None:
        self.close()
        command = [sys.executable, "-c", "import parameter_server; parameter_server.app.run()"]
        self._processes = [subprocess.Popen(command) for _ in range(WORKERS)]

    def close(self) -> None:
        for process in self._processes:
            process.kill()
            process.wait()


@contextlib.contextmanager
def working(system: LocalSystem) -> Iterator[WorkerProcesses]:
    with mock.patch.dict(os.environ, system.environment), contextlib.closing(WorkerProcesses()) as workers:
        workers.replace()
        yield workers


def largest_store_bytes(system: LocalSystem) -> int:
    def size_bytes(file: Path) -> int:
        try:
            return 512 * file.stat().st_blocks
        except FileNotFoundError:
            return 0

    return max(sum(map(size_bytes, store.rglob("*"))) for store in system.stores)


def run_updates(system: LocalSystem, workers: WorkerProcesses, updates: int, kills: int) -> None:
    import ray

    from trilogue.cluster.on_ray.head import head_environment, join

    head, dice = system.run_file()["ray"], Random(0)
    join(head["address"], head_environment(Path(head["token_file"])))
    faults = {**ray_faults(system), "workers": lambda _: Strike("the workers", workers.replace)}
    victims = {3 + k * (updates - 2) // kills: VICTIMS[k % len(VICTIMS)] for k in range(kills)}
    task, shortest_s = ray.remote(num_cpus=0, max_retries=0)(train), float(PATIENCE_S)
    try:
        for update in range(1, updates + 1):
            strike = faults[victims[update]](dice) if update in victims else None
            began_s, result = time.monotonic(), task.remote(update)
            if strike is not None:
                ray.wait([result], timeout=dice.uniform(0.2, 0.9) * shortest_s)
                strike.inject()
            assert ray.get(result, timeout=PATIENCE_S) == update
            shortest_s = min(shortest_s, took_s := time.monotonic() - began_s)
            killed = f", killed: {victims[update]}" if strike else ""
            print(f"update {update}: {took_s:.1f} s, {largest_store_bytes(system) // 10**6} MB in a store{killed}", flush=True)
    finally:
        ray.shutdown()


def check_disk_use(system: LocalSystem, weights_bytes: int) -> None:
    """Wait for a bound that does not depend on the number of updates."""
    bytes_max = 4 * DEFAULT_LIMITS.journal_file_bytes + 4 * weights_bytes
    eventually(
        lambda: largest_store_bytes(system) <= bytes_max,
        PATIENCE_S,
        lambda: f"a store takes at most {bytes_max:,} bytes, and not {largest_store_bytes(system):,}",
    )
    print(f"the largest store has shrunk to {largest_store_bytes(system) // 10**6} MB", flush=True)


def check_weights(expected: np.ndarray, updates: int) -> None:
    with SyncClient() as client:
        assert np.array_equal(client.actor(ParameterServer, "model").current(), expected)
        stored = app.state(client, "ParameterServer/model")
    assert stored.updates == updates
    assert np.array_equal(stored.weights, expected)


def verify(weights: int, updates: int, kills: int) -> None:
    expected = np.zeros(weights, np.float32)
    for update in range(1, updates + 1):
        expected -= LEARNING_RATE * gradient_at(expected, update)
    with LocalSystem(1, ("--keep-for", KEEP_FOR)) as system:
        backup = str(system.root / "backup")
        with working(system) as workers:
            # On a busy machine, the workers may need longer to start than retention keeps the first call.
            eventually(lambda: app.group.name in system.run("handlers", "status").stdout, PATIENCE_S, "a worker has started")
            with SyncClient() as client:
                client.actor(ParameterServer, "model").prepare(weights)
            run_updates(system, workers, updates, kills)
            check_disk_use(system, expected.nbytes)
            check_weights(expected, updates)
            assert (done := system.run("backup", "--to", backup)).returncode == 0, done.stderr
        system.down()
        system.data = system.root / "restored"
        assert (done := system.run("restore", backup)).returncode == 0, done.stderr
        system.up("--expire-restored")
        with working(system):
            check_weights(expected, updates)
            assert train(updates + 1) == updates + 1
    print("the weights equal those of the plain loop, also in the restored backup")


if __name__ == "__main__":
    import parameter_server  # Ray's tasks import their function by this name.

    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--weights", type=int, default=5_000_000)
    parser.add_argument("--updates", type=int, default=50)
    parser.add_argument("--kills", type=int, default=7)
    parameter_server.verify(**vars(parser.parse_args()))
