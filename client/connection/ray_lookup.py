"""Asks a Ray cluster where its system runs. A child process does so, because a program can connect to Ray only once."""

import json
import os
import socket
import subprocess
import sys
from collections.abc import Sequence
from typing import Any, Final

from trilogue.actors.protocol.errors import Unavailable
from trilogue.actors.protocol.limits import DEFAULT_LIMITS

LOOKUP_S_MAX: Final = 45.0
_MARK: Final = "trilogue-where:"
_PROGRAM: Final = f"""
import contextlib, json, sys, ray
from trilogue.cluster.running.local_nodes import prepare_for_node
address, namespace, *names = sys.argv[1:]
ray.init(address=prepare_for_node(address), log_to_driver=False)
calls = []
for name in names:
    with contextlib.suppress(ValueError):
        calls.append(ray.get_actor(name, namespace).where.remote())
print({_MARK!r} + json.dumps(ray.get(ray.wait(calls)[0][0]) if calls else None), flush=True)
"""
_ENVIRONMENT: Final = {"RAY_USAGE_STATS_ENABLED": "0", "RAY_ENABLE_UV_RUN_RUNTIME_ENV": "0"}


def ask_supervisors(address: str, namespace: str, names: Sequence[str]) -> dict[str, Any]:
    """Return the discovery record of the first Supervisor that responds. Blocks. Raises `Unavailable`."""
    ray = f"the Ray at RAY_ADDRESS={address}"
    if "://" in address:
        raise Unavailable(f"RAY_ADDRESS={address} is no head's HOST:PORT: set TRILOGUE_ADDRESS and TRILOGUE_TOKEN_FILE")
    host, _, port = address.rpartition(":")
    try:
        if port.isdecimal():  # Ray itself would retry for over a minute.
            socket.create_connection((host.strip("[]"), int(port)), DEFAULT_LIMITS.ray_connect_ms / 1000).close()
        done = subprocess.run(
            [sys.executable, "-c", _PROGRAM, address, namespace, *names],
            env=os.environ | _ENVIRONMENT,
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            timeout=LOOKUP_S_MAX,
            check=False,
        )
    except (OSError, OverflowError, subprocess.TimeoutExpired) as error:
        raise Unavailable(f"{ray} does not respond ({getattr(error, 'strerror', None) or 'no answer'})") from None
    answer = next((line.removeprefix(_MARK) for line in done.stdout.splitlines() if line.startswith(_MARK)), None)
    if answer is None:
        raise Unavailable(f"{ray} cannot be asked for its system: {done.stderr.strip().rpartition(chr(10))[2]}")
    where: dict[str, Any] | None = json.loads(answer)
    if where is None:
        raise Unavailable(
            f"{ray} runs no trilogue system: start one with `trilogue up --ray-address`, or set TRILOGUE_NAME to its name"
        )
    return where
