"""With a real Prometheus, a healthy system under load fires no alert, through a backup and a deploy.

`SILENT_MINUTES=3 pytest -s tests/fault/test_silent_when_healthy.py` shortens the run. Prometheus scrapes both routes of the
metrics. Most alerts need longer than a run to fire, so none may be pending for more than `PENDING_S_MAX` either.
"""

import contextlib
import importlib
import os
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from local_system.system import COMMAND_TIMEOUT_S, LocalSystem
from local_system.waiting import eventually
from prometheus import prometheus
from trilogue.client import SyncClient

MINUTES = float(os.environ.get("SILENT_MINUTES", "15"))
PENDING_S_MAX = 150  # The groups are read once a minute, so a moment of a deploy may show for that long.
CALLERS = 4
ACCOUNTS = 50
OF_THIS_MACHINE = {"TrilogueFsync", "TrilogueFewOpenFiles", "TrilogueLowPriority", "TrilogueDiskFullInADay"}
"""These may be pending: they describe the test's machine, or extrapolate from its first minutes."""
APP = """
from dataclasses import dataclass
from trilogue import App

app = App("bank")

@app.actor
@dataclass
class Account:
    balance: int = 0

    def deposit(self, amount: int) -> str:
        self.balance += amount
        return "{version}"
"""


def deploy(system: LocalSystem, version: str) -> None:
    (system.root / "quiet_bank.py").write_text(APP.format(version=version))
    with contextlib.chdir(system.root):
        system.up("--app", "quiet_bank:app")


@contextlib.contextmanager
def exporter(system: LocalSystem) -> Iterator[str]:
    command = [sys.executable, "-m", "trilogue.cluster", "metrics", "--listen", "127.0.0.1:0", "--data", str(system.data)]
    with subprocess.Popen(command, env=system.environment, stdout=subprocess.PIPE, text=True) as process:
        try:
            yield process.stdout.readline().split("/")[2]
        finally:
            process.terminate()


def call_until(stopped: threading.Event, system: LocalSystem, account: type, number: int) -> list[str]:
    """Return the version that has answered each call."""
    versions = []
    with SyncClient(f"caller-{number}", address=",".join(system.status()["addresses"]), token=system.token) as client:
        while not stopped.is_set():
            versions.append(client.actor(account, str(len(versions) % ACCOUNTS)).deposit(1))
    return versions


@pytest.mark.long
@pytest.mark.timeout(60 * MINUTES + 1800)
def test_a_healthy_system_is_silent_through_a_backup_and_a_deploy(monkeypatch: pytest.MonkeyPatch) -> None:
    with LocalSystem(2) as system, contextlib.ExitStack() as stack:
        deploy(system, "first")
        monkeypatch.syspath_prepend(system.root)
        account = importlib.import_module("quiet_bank").Account
        assert system.run("metrics", "--grafana", str(system.root / "rules")).returncode == 0
        [port] = Path(system.run_file()["ray"]["temp_dir"]).glob("session_latest/metrics_export_port_*")
        ray_token = {"credentials_file": str(system.data / "ray_token")}
        jobs = {
            "exporter": {"static_configs": [{"targets": [stack.enter_context(exporter(system))]}]},
            "ray": {"static_configs": [{"targets": [f"127.0.0.1:{port.read_text()}"]}], "authorization": ray_token},
        }
        ask = stack.enter_context(prometheus(system.root, jobs, system.root / "rules/trilogue-alerts.yml"))

        def values(query: str, label: str) -> dict[str, float]:
            return {one["metric"].get(label, ""): float(one["value"][1]) for one in ask("query", query=query)["result"]}

        eventually(lambda: values("ray_trilogue_problems", "job").keys() == jobs.keys(), COMMAND_TIMEOUT_S, "both routes work")
        pool, stopped = stack.enter_context(ThreadPoolExecutor(CALLERS)), threading.Event()
        stack.callback(stopped.set)
        callers = [pool.submit(call_until, stopped, system, account, number) for number in range(CALLERS)]
        began_s = time.monotonic()
        time.sleep(20 * MINUTES)
        backup = system.run("backup", "--to", str(system.root / "backup"))
        assert backup.returncode == 0, backup.stderr
        deploy(system, "second")
        time.sleep(max(20 * MINUTES, began_s + 60 * MINUTES - time.monotonic()))
        stopped.set()
        versions = [version for caller in callers for version in caller.result()]
        window = f"[{round(time.monotonic() - began_s)}s]"
        fired = values(f'count_over_time(ALERTS{{alertstate="firing"}}{window})', "alertname")
        pending_s = values(f"max by (alertname) (max_over_time((time() - ALERTS_FOR_STATE){window[:-1]}:5s]))", "alertname")
        scraped = values(f"avg_over_time(up{window})", "job")
        print(f"{window}: {len(versions):,} calls; fired: {fired}; pending for seconds: {pending_s}; scrapes: {scraped}")
        assert {rule["health"] for rule in ask("rules")["groups"][0]["rules"]} == {"ok"}
        assert values("ray_trilogue_handler_workers > 0", "job").keys() == jobs.keys()
        assert values("ray_trilogue_backup_age_seconds", "job").keys() == jobs.keys()
        assert {*versions} == {"first", "second"}
        assert fired == {}
        assert {name for name, seconds in pending_s.items() if seconds > PENDING_S_MAX} <= OF_THIS_MACHINE
