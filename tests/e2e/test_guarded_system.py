"""A system with mutual TLS, used by its operator and by unauthorized callers. The last test scans all output for secrets."""

import asyncio
import contextlib
import json
import re
import signal
import subprocess
import sys
import time
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from string import Template
from typing import Any

import psutil
import pytest
import yaml

from local_system.system import COMMAND_TIMEOUT_S, LocalSystem
from local_system.waiting import eventually
from prometheus import program, prometheus
from trilogue.cli import main as cli
from trilogue.client import Client, NotAuthorized, Prefix, Rights, SyncClient, new_token
from trilogue.cluster.running import locate

pytestmark = [pytest.mark.part("programs"), pytest.mark.starts_first]

APP = "from trilogue.cluster import App\napp = App('g')\napp.on('room-*')(lambda event, ctx: None)\n"
WATCHING = ["status", "nodes", "top", "logs", "metrics"]
OPERATING = [
    "doctor", "verify", "backup --to copy", "drain 10.0.0.1", "rescue --yes", "down", "tokens rotate", "tokens retire",
    "tokens new x --watch --to x", "handlers status", "handlers stop g", "handlers retry g --all", "handlers run shop:app",
]  # fmt: skip
ON_SESSIONS = ["send vault hello", "tail vault", "trim vault --before 1", "export --to out", "export --to out --session vault"]
PATIENCE_MS = 20_000
printed: list[str] = []
secrets: set[str] = set()


@pytest.fixture(scope="module")
def system(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalSystem]:
    certs = tmp_path_factory.mktemp("certs")
    for words in ([f"{certs}/ours"], [f"{certs}/ours", "--client", "ann"], [f"{certs}/theirs"]):
        assert cli.run(["certs", *words]) == 0
    with LocalSystem(1, ("--tls", f"{certs}/ours/system", "--mutual")) as system:
        (system.root / "certs").symlink_to(certs)
        (system.root / "shop.py").write_text(APP)
        secrets.update([system.token, *(path.read_text().splitlines()[2] for path in certs.rglob("*.key"))])
        yield system


@pytest.fixture
def trilogue(system: LocalSystem, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch) -> Any:
    """Return a function that runs a command line in this process, without a run file, and returns its output or error."""
    # On a busy machine, all actors can miss a command's timeout of 1.5 s. The command then reports that instead of a refusal.
    ask, connect = locate.ask, locate.connect
    monkeypatch.setattr(
        locate, "connect", lambda *to, limits: connect(*to, limits=replace(limits, handshake_timeout_ms=PATIENCE_MS))
    )
    monkeypatch.setattr(
        locate, "ask", lambda *arguments, timeout_ms=0: ask(*arguments, timeout_ms=max(timeout_ms, PATIENCE_MS))
    )
    monkeypatch.chdir(system.root)
    monkeypatch.setenv("XDG_STATE_HOME", str(system.root / "elsewhere"))
    monkeypatch.setenv("TRILOGUE_ADDRESS", ",".join(system.run_file()["addresses"]))

    def run(line: str, token: str = "data/token", tls: str = "certs/ours/clients/ann", codes: tuple[int, ...] = (0,)) -> str:
        with monkeypatch.context() as patch:
            patch.setenv("TRILOGUE_TOKEN_FILE", token)
            patch.setenv("TRILOGUE_TLS_DIR", tls)
            code = cli.run(line.split())
        out, err = capsys.readouterr()
        printed.append(out + err)
        assert code in codes, f"{line}: {out}{err}"
        return out or err

    return run


@pytest.mark.parametrize(
    ("how", "says"),
    [
        ({"token": ""}, "no token for"),
        ({"token": "wrong"}, "the token is wrong"),
        ({"token": "expired"}, "the token of eve (has expired|may not)"),
        ({"token": "reader"}, "the token of eve may not"),
        ({"tls": ""}, "speaks only TLS"),
        ({"tls": "certs/theirs/system"}, "does not vouch"),
        ({"tls": "certs/ours/authority"}, "wants a certificate"),
    ],
)
def test_every_command_refuses_an_unauthorized_caller_with_one_clear_error(
    system: LocalSystem, trilogue: Any, how: Any, says: str
) -> None:
    Path("wrong").write_text("0" * 64)
    Path("expired").write_text(new_token(system.token, Rights("eve", read=[Prefix("")], expires_s=1)))
    trilogue("tokens new eve --read-prefix room- --to reader")
    secrets.add(Path("reader").read_text().strip().rpartition(".")[2])
    for line in (*WATCHING, *OPERATING, *ON_SESSIONS):
        printed = trilogue(line, **how, codes=(1,))
        assert re.fullmatch(f"trilogue: .*{says}.*", printed.splitlines()[-1]), f"{line}: {printed}"
    eventually(system.is_well, COMMAND_TIMEOUT_S, "every actor responds")


def test_a_limited_token_can_run_the_commands_that_its_rights_allow(trilogue: Any) -> None:
    trilogue("tokens new ann --read-prefix= --write vault --trim vault --watch --valid-for 12h --to ann")
    printed = {line: trilogue(line, "ann") for line in (*WATCHING, *ON_SESSIONS)}
    assert "ann  hello" in printed["tail vault"]
    assert re.search(r"Z INFO +default session-\d partition=0 epoch=1: is open after", trilogue("logs --last 2000", "ann"))
    assert "store-4" in printed["top"]
    found = json.loads(trilogue("doctor --json", codes=(0, 1)))["findings"]
    assert {"clock", "fsync", "open files", "versions", "Ray", "ports", "certificate"} <= {one["topic"] for one in found}


@pytest.mark.guarantee("G3", "G4", "G5")
def test_tokens_and_certificates_are_rotated_under_load_without_an_error(system: LocalSystem, trilogue: Any) -> None:
    old, tls = system.token, "certs/ours/clients/ann"
    new_anns = "tokens new ann --read busy --write busy --to ann"
    trilogue(new_anns)

    def exchange() -> None:
        for line in ("tokens rotate", new_anns, "certs certs/ours", "certs certs/ours --client ann"):
            trilogue(line)
        assert "two tokens are valid already" in trilogue("tokens rotate", codes=(1,))
        with SyncClient(token=old, tls=tls) as left_behind:
            left_behind.heads(["busy"])
            trilogue("tokens retire")
            eventually(lambda: "was retired" in left_behind.trouble, COMMAND_TIMEOUT_S, "the old token's connection is closed")
        writer = eventually(lambda: system.owner_of(0), COMMAND_TIMEOUT_S, "the partition has a writer")["name"]
        for name in ("supervisor", "store-1", writer):  # Ray restarts these actors with the original token.
            system.signal(pid := system.pid_of(name), signal.SIGKILL)
            system.until_replaced(name, pid, COMMAND_TIMEOUT_S)

    async def load() -> None:
        async with Client("ann", token=Path("ann"), tls=tls) as ann, Client(token=Path("data/token"), tls=tls) as reader:
            exchanging, count = asyncio.ensure_future(asyncio.to_thread(exchange)), 0
            async with reader.subscribe("busy") as messages:
                while not exchanging.done():
                    count += 1
                    assert (await ann.send("busy", b"%d" % count)).seq == count
                    assert (await anext(messages)).body == b"%d" % count
                    await asyncio.sleep(0.01)
            await exchanging

    asyncio.run(load())
    secrets.add(system.token)
    eventually(system.is_well, COMMAND_TIMEOUT_S, "all actors have the new token")
    for address in system.status()["addresses"]:
        with pytest.raises(NotAuthorized, match="was retired"):
            SyncClient(address=address, token=old, tls=tls).open()


@contextlib.contextmanager
def running(system: LocalSystem, line: str) -> Iterator[str]:
    """Run a long-running command for the duration of the block, and yield its first line of output."""
    command = [sys.executable, "-m", "trilogue.cluster", *line.split()]
    with subprocess.Popen(command, env=system.environment, cwd=system.root, stdout=subprocess.PIPE, text=True) as process:
        try:
            yield process.stdout.readline()
        finally:
            process.terminate()


def test_every_metric_in_the_dashboard_and_alerts_is_exported_with_and_without_ray(system: LocalSystem, trilogue: Any) -> None:
    trilogue("metrics --grafana grafana")
    trilogue("send room-1 hello")
    trilogue("backup --to backup-for-metrics")
    rules, board = system.root / "grafana/trilogue-alerts.yml", Path("grafana/trilogue-dashboard.json").read_text()
    names = set(re.findall(r"ray_trilogue_\w+", board + rules.read_text()))
    queries = [target["expr"] for panel in json.loads(board)["panels"] for target in panel.get("targets", ())]
    [port] = Path(system.run_file()["ray"]["temp_dir"]).glob("session_latest/metrics_export_port_*")
    chosen = {"system": "default", "system_id": system.run_file()["cluster"][:12]}
    node = {"targets": [f"127.0.0.1:{port.read_text()}"]}
    with (
        running(system, "handlers run shop:app --workers 1"),
        running(system, "gateway --port 0"),
        running(system, "metrics --listen 127.0.0.1:0") as printed,
        SyncClient(token=system.token, tls="certs/ours/clients/ann") as client,
        client.follow("room-*", name="indexer"),
    ):
        jobs = {
            "ray": {"static_configs": [node], "authorization": {"credentials_file": str(system.data / "ray_token")}},
            "plain": {"static_configs": [{"targets": [printed.split("/")[2]]}]},
        }
        with prometheus(system.root, jobs, rules) as ask:

            def lacking() -> list[str]:
                time.sleep(2)  # Each poll makes about a hundred queries.
                asked = [f'{name}{{job="$job",system="$system",system_id="$system_id"}}' for name in names] + queries
                asked = [Template(one).safe_substitute(chosen, job=job) for one in asked for job in jobs]
                return [one for one in asked if not ask("query", query=one.replace("$__rate_interval", "5m"))["result"]]

            eventually(lambda: not lacking(), COMMAND_TIMEOUT_S, lambda: f"these have a result: {lacking()}")
            assert {rule["health"] for rule in ask("rules")["groups"][0]["rules"]} == {"ok"}


@pytest.mark.parametrize(
    ("alert", "series", "well", "ill"),
    [
        ("Silent", "partition_open", "1x200", "1x100"),
        ("StoreClosed", "store_open", "0x190 1x10", "0x200"),
        ("PartitionClosed", "partition_open", "1x200", "0x200"),
        ("NoMajority", "register_spare_votes", "0x200", "-1x200"),
        ("CopiesBelowTarget", "missing_copies", "0x195 1x5", "1x200"),
        ("RefillDoesNotEnd", "refilling_stores", "0x170 1x30", "1x200"),
        ("DiskFullInADay", "disk_free_bytes", "10000-1x200", "10000-10x200"),
        ("BackupOld", "backup_age_seconds", "80000+60x200", "90000+60x200"),
        ("Clock", "clock_jump_seconds", "1x200", "-60x200"),
        ("SessionsParked", "handler_parked_sessions", "0x200", "1x200"),
        ("CallHung", "handler_hung_seconds", "600x200", "0x170 60+60x30"),
        ("WorkerBlocked", "handler_blocked_workers", "0x199 1", "1x200"),
    ],
)
def test_each_alert_fires_for_an_unhealthy_system_and_not_for_a_healthy_one(
    tmp_path: Path, alert: str, series: str, well: str, ill: str
) -> None:
    assert cli.run(["metrics", "--grafana", str(tmp_path)]) == 0
    values = [
        {"series": f'ray_trilogue_{series}{{system="{name}"}}', "values": one} for name, one in (("well", well), ("ill", ill))
    ]
    firing = {
        "expr": 'sum by (alertname, system) (ALERTS{alertstate="firing"})', "eval_time": "200m",
        "exp_samples": [{"labels": f'{{alertname="Trilogue{alert}", system="ill"}}', "value": 1}],
    }  # fmt: skip
    test = {
        "rule_files": ["trilogue-alerts.yml"],
        "tests": [{"interval": "1m", "input_series": values, "promql_expr_test": [firing]}],
    }
    (tmp_path / "test.yml").write_text(yaml.safe_dump(test))
    done = subprocess.run([program("promtool"), "test", "rules", tmp_path / "test.yml"], capture_output=True, text=True)
    assert done.returncode == 0, done.stdout + done.stderr


def test_the_alert_for_an_unresponsive_system_fires_until_it_recovers(tmp_path: Path) -> None:
    assert cli.run(["metrics", "--grafana", str(tmp_path)]) == 0
    series = [{"series": 'ray_trilogue_partition_open{system="s"}', "values": "1x5 stale _x429 1x20"}]  # down for three days
    firing = [
        {"expr": 'count(ALERTS{alertstate="firing"}) or vector(0)', "eval_time": at, "exp_samples": [{"value": count}]}
        for at, count in (("30m", 0), ("3h", 1), ("27h", 1), ("72h", 1), ("74h", 0))
    ]
    test = {
        "rule_files": ["trilogue-alerts.yml"], "evaluation_interval": "10m",
        "tests": [{"interval": "10m", "input_series": series, "promql_expr_test": firing}],
    }  # fmt: skip
    (tmp_path / "test.yml").write_text(yaml.safe_dump(test))
    done = subprocess.run([program("promtool"), "test", "rules", tmp_path / "test.yml"], capture_output=True, text=True)
    assert done.returncode == 0, done.stdout + done.stderr


def test_no_secret_leaks_into_output_logs_arguments_or_the_environment(system: LocalSystem, trilogue: Any) -> None:
    for line in ("status --json", "logs --json --last 2000", "metrics", "doctor --json"):
        trilogue(line, codes=(0, 1))
    places = {f"output {number}": text for number, text in enumerate(printed)}
    for process in system.processes():
        with contextlib.suppress(psutil.Error):
            places[f"process {process.name()} {process.pid}"] = f"{process.cmdline()} {process.environ()}"
    for root in (system.data, system.root / "state", Path(system.run_file()["ray"]["temp_dir"])):
        files = (path for path in root.rglob("*") if path.is_file() and path.suffix != ".trl")
        places |= {str(path): path.read_text("latin-1") for path in files}
    secrets.add((system.data / "ray_token").read_text())
    holders = {place for place, text in places.items() if any(secret in text for secret in secrets)}
    assert holders == {str(system.data / "token"), str(system.data / "ray_token")}
