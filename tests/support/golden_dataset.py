"""`python -m golden_dataset SESSIONS [CURSOR]`: print a dataset's cursor and its rows as JSON. SESSIONS is a JSON array.

It starts a Ray of its own.
"""

import json
import sys

import ray

from trilogue.cluster import read_sessions
from trilogue.cluster.on_ray.ray_start import without_unused_processes


def main(sessions, cursor=None):
    with without_unused_processes():
        ray.init(address="local", num_cpus=1, include_dashboard=False, log_to_driver=False, _node_ip_address="127.0.0.1")
    try:
        dataset = read_sessions(json.loads(sessions), ["session", "seq"], after=cursor)
        rows = sorted([row["session"], row["seq"]] for row in dataset.take_all())
    finally:
        ray.shutdown()
    print(json.dumps({"cursor": dataset.cursor, "rows": rows}))


if __name__ == "__main__":
    main(*sys.argv[1:])
