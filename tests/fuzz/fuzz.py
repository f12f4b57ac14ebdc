"""Run coverage-guided fuzzing of the ``targets`` with atheris. Exit with code 1 on a crash, a hang or excessive memory use.

.venv/bin/python tests/fuzz/fuzz.py --seconds 300 --keep      fuzz each target for 300 s; keep new inputs in corpus/
.venv/bin/python tests/fuzz/fuzz.py --runs 1000 hello         run one target's corpus and 1,000 new inputs
A corpus has one base64 input per line. A failing input is added to it, so CI fails until the code is fixed.
"""

import argparse
import base64
import gc
import importlib
import logging
import os
import subprocess
import sys
import tempfile
from pathlib import Path
from types import FunctionType

HERE = Path(__file__).parent
INSTRUMENTED = {
    "hello": (
        "actors.net.byte_stream",
        "actors.net.connection",
        "actors.net.framing",
        "actors.net.handshake",
        "actors.net.tls",
    ),
    "principal": (
        "actors.net.server",
        "actors.session",
        "actors.protocol.rights",
        "actors.protocol.sequencing",
        "actors.protocol.delivery.fan_out",
        "actors.protocol.storage.store_state",
        "actors.store.reader",
    ),
    "http": ("gateway", "client.direct.read_positions", "actors.protocol.sequencing.mutations"),
    "payloads": (
        "actors.protocol.format.records",
        "actors.protocol.format.compacted_frame",
        "actors.protocol.replication.partition_record",
        "actors.journal.control_records",
    ),
    "batches": (
        "wire.batches",
        "wire.blocks",
        "actors.protocol.format.records",
        "actors.protocol.format.blocks",
        "actors.protocol.sequencing",
    ),
    "journal": ("actors.journal.scan", "actors.journal.journal"),
    "files": ("cluster.files", "actors.journal.identity", "actors.runtime.event_log"),
    "options": (
        "cluster.config.settings",
        "actors.journal.media.redis_address",
        "actors.net.tokens",
        "client.connection.discovery",
    ),
}
"""For each target, the modules and packages whose coverage guides the fuzzer."""
BOUNDS = ("-max_len=2048", "-timeout=300", "-rss_limit_mb=1024")
RUNS_PER_SEED = 1000


def fuzz(name: str, *, seconds: int = 0, runs: int = 0, seed: int = 1, keep: bool = False) -> tuple[bool, str]:
    """Fuzz one target in a subprocess. Return whether it passed, and the subprocess's output."""
    kept = HERE / "corpus" / f"{name}.txt"
    lines = kept.read_bytes().split() if kept.exists() else []
    with tempfile.TemporaryDirectory(dir="/dev/shm" if os.path.isdir("/dev/shm") else None) as root:
        (inputs := Path(root, "inputs")).mkdir()
        for number, line in enumerate(lines):
            (inputs / str(number)).write_bytes(base64.b64decode(line))
        how = [f"-max_total_time={seconds}"] if seconds else [f"-runs={len(lines) + runs}", f"-seed={seed}", "-reload=0"]
        command = [sys.executable, __file__, "--inside", name, str(inputs), *how, *BOUNDS, f"-artifact_prefix={root}/found-"]
        done = subprocess.run(command, env={**os.environ, "TMPDIR": root}, capture_output=True, text=True, errors="replace")
        found = [base64.b64encode(path.read_bytes()) for path in Path(root).glob("found-*")]
        if keep:
            lines = sorted({base64.b64encode(path.read_bytes()) for path in inputs.iterdir()})
        new = [line for line in found if line and line not in lines]
        if keep or new:
            kept.write_bytes(b"".join(line + b"\n" for line in lines + new))
    inputs_found = "".join(f"\nthe input: {line.decode()}" for line in found)
    return done.returncode == 0, done.stderr[-1500:] + done.stdout[-3000:] + inputs_found


def play(seed: int) -> list[str]:
    """Fuzz the target that `seed` chooses with new inputs, and return the anomalies."""
    name = [*INSTRUMENTED][seed % len(INSTRUMENTED)]
    held, output = fuzz(name, runs=RUNS_PER_SEED, seed=1 + seed % (2**31 - 1))  # For libFuzzer, 0 means a random seed.
    return [] if held else [f"fuzzing: the target {name} failed\n{output}"]


def inside(name: str, inputs: str, *flags: str) -> None:
    """Run the fuzzer in this process. This function never returns."""
    import atheris

    sys.path.append(str(HERE.parent / "support"))
    import targets

    prefixes = tuple(f"trilogue.{one}" for one in INSTRUMENTED[name])
    for module in prefixes:
        importlib.import_module(module)  # fails if the module was renamed, which would otherwise leave the fuzzer unguided
    for function in [one for one in gc.get_objects() if type(one) is FunctionType]:
        if (function.__module__ or "").startswith(prefixes) and function.__code__.co_filename.endswith(".py"):
            atheris.instrument_func(function)
    target = getattr(targets, name)
    for number, seed in enumerate(targets.SEEDS[target]):
        Path(inputs, f"seed-{number}").write_bytes(seed)
    logging.disable(logging.WARNING)
    atheris.Setup([sys.argv[0], inputs, *flags], target)
    atheris.Fuzz()


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("names", nargs="*", default=[*INSTRUMENTED])
    parser.add_argument("--seconds", type=int, default=0)
    parser.add_argument("--runs", type=int, default=1000)
    parser.add_argument("--keep", action="store_true")
    asked, failed = parser.parse_args(), False
    for name in asked.names:
        held, output = fuzz(name, seconds=asked.seconds, runs=asked.runs, keep=asked.keep)
        print(f"{name}: {output.splitlines()[-1] if held else output}", flush=True)
        failed |= not held
    return int(failed)


if __name__ == "__main__":
    sys.exit(inside(*sys.argv[2:]) if sys.argv[1:2] == ["--inside"] else main())
