"""`read_sessions` and `write_sessions` in a program that is connected through `ray://`."""

import pytest

from local_system.machines import Machines

pytestmark = pytest.mark.part("clusters")

PROGRAM = """
import sys
import ray
from trilogue.client import UsageError
from trilogue.cluster import read_sessions, write_sessions

@ray.remote(num_cpus=0)
def write():
    return write_sessions(ray.data.from_items([{"session": "s", "id": 1, "body": "x"}]), key="id", sender="ann")["stored"]

@ray.remote(num_cpus=0)
def count(dataset=None):
    return (read_sessions() if dataset is None else dataset).count()

ray.init(sys.argv[1])
print("in tasks:", ray.get(write.remote()), ray.get(count.remote()), ray.get(count.remote(read_sessions())))
for work in (
    lambda: read_sessions().take_all(),
    lambda: read_sessions().map(dict).materialize(),
    lambda: read_sessions(after="now").take_all(),
    lambda: write_sessions(read_sessions(), key="seq"),
):
    try:
        work()
    except UsageError as error:
        print("refused:", error)
"""


@pytest.mark.fixed
@pytest.mark.long
def test_datasets_work_in_tasks_and_are_refused_with_advice_in_the_program() -> None:
    with Machines(1) as machines:
        # Ray's proxy forks a server for each client, and gRPC's fork handlers often kill that process before it has started.
        machines.environment["GRPC_ENABLE_FORK_SUPPORT"] = "0"
        machines.start_ray(1, "--ray-client-server-port=10001")
        del machines.environment["GRPC_ENABLE_FORK_SUPPORT"]
        machines.up(1, "--partitions", "1", "--copies", "1", "--stores", "1", "--spare-sessions", "0")
        done = machines.run(1, "-c", PROGRAM, f"ray://{machines.addresses[1]}:10001")
    assert done.returncode == 0, done.stderr
    assert "in tasks: 1 1 1\n" in done.stdout
    refusals = [line for line in done.stdout.splitlines() if line.startswith("refused:")]
    assert len(refusals) == 4
    assert all("ray://" in line and "inside a @ray.remote function" in line for line in refusals)
