"""Each kind of problem is caused, the commands and the metrics report it, and `promtool` shows that its alert fires.

The causes are real, except those in `REPORTED` and `MEASURED`. They need several machines, a broken disk or an overload, so one
field of a real actor's response is changed instead. Tests of those faults check that the actors report them.
"""

import asyncio
import contextlib
import copy
import json
import os
import re
import resource
import shutil
import signal
import subprocess
import sys
import time
import urllib.request

import pytest

import next_version
from bounded_system import give_clients, look_patiently
from evaluating import EVALUATE_LINES, program
from local_system.bare import TOKEN, BareSystem
from local_system.scripts import DEADLINE_S
from local_system.system import LocalSystem
from local_system.waiting import eventually
from prometheus import firing_alerts
from shops import plain
from trilogue import wire
from trilogue.actors import host_checks
from trilogue.actors.runtime import system_calls
from trilogue.cli import main as cli
from trilogue.cli.operations import certs
from trilogue.client import Rights, SyncClient, new_token
from trilogue.client.reading.pattern_source import PatternSource
from trilogue.cluster import App, RetryPolicy, launch
from trilogue.cluster.health import doctor, groups, kinds
from trilogue.cluster.health.kinds import KINDS, READER_LAG_S_MAX
from trilogue.cluster.metrics.exporter import LeaderSampler, SystemCollector
from trilogue.cluster.running import status
from trilogue.cluster.running.changes import request_supervisor
from trilogue.cluster.running.locate import connection_to, locate
from trilogue.durable.management import group_status
from trilogue.durable.workers.worker_thread import WorkerThread

pytestmark = pytest.mark.part("programs")

STEPS = 1_000
OF_THIS_MACHINE = {"fsync", "disk_almost_full", "few_open_files", "low_priority", "saturated"}
ALERT_OF = {"step_failing": "TrilogueSessionsParked"}
CAUSED = set()
OLD_APP = """
from dataclasses import dataclass
from trilogue import App

app = App("shop")

@app.actor
@dataclass
class Order:
    def ship(self) -> None:
        raise KeyError("a bug")
"""


def causes(*kinds):
    """Declare that a test causes these kinds. It fails unless it checks each with `Operator.hears` or `Operator.is_alerted`."""
    CAUSED.update(kinds)
    return pytest.mark.parametrize("declared", [kinds], ids=["+".join(kinds)])


def alert_of(kind):
    return ALERT_OF.get(kind, "Trilogue" + "".join(word.capitalize() for word in kind.split("_")))


def series_of(text):
    """Return the series of a scrape that repeats. Only the age of a hung call grows."""
    samples = (line.rsplit(" ", 1) for line in text.splitlines() if line.startswith("ray_") and "_bucket" not in line)
    return {name: f"{float(value):f}+{240 * ('hung_seconds' in name and float(value) > 0)}x{STEPS}" for name, value in samples}


def kinds_in(text):
    return set(re.findall(r'^ray_trilogue_problems\{.*kind="(\w+)".*\} [1-9]', text, re.MULTILINE))


class Operator:
    """Runs commands on the system that `options` name."""

    def __init__(self, root, capsys):
        self.root = root
        self.data = root / "data"
        self.options = ["--data", str(self.data)]
        self.checked = set()
        self._capsys = capsys
        assert cli.run(["metrics", "--grafana", str(root / "rules")]) == 0

    def run(self, *words):
        self._capsys.readouterr()
        code = cli.run([*words, *self.options])
        output, errors = self._capsys.readouterr()
        assert output or "--json" not in words, errors
        return code, json.loads(output) if "--json" in words else output + errors

    def alerts(self, series, hours=7):
        return firing_alerts(self.root / "rules/trilogue-alerts.yml", series, hours)

    def is_alerted(self, kind, series, hours=7):
        assert alert_of(kind) in self.alerts(series, hours)
        self.checked.add(kind)

    def hears(self, *kinds, by=("status", "doctor")):
        """Wait until the metrics have these kinds. Check their alerts, and that the commands in `by` list them.

        Return the exit codes of those commands.
        """
        seen = [""]

        def are_reported():
            seen[0] = self.run("metrics")[1]
            return kinds_in(seen[0]) >= {*kinds}

        eventually(are_reported, DEADLINE_S, lambda: f"{kinds} are among {kinds_in(seen[0]) or seen[0][-300:]}")
        assert self.alerts(series_of(seen[0])) >= {*map(alert_of, kinds)}
        codes = []
        for command in by:
            code, report = self.run(*command.split(), "--json")
            listed = report["findings" if command == "doctor" else "problems"]
            assert {one["kind"] for one in listed} >= {*kinds}, command
            assert command == "doctor" or all(one["sentence"] and one["remedy"] for one in listed)
            codes.append(code)
        self.checked.update(kinds)
        return codes


@pytest.fixture
def declared():
    return ()


@pytest.fixture
def operator(tmp_path, capsys, monkeypatch, declared):
    look_patiently(monkeypatch, DEADLINE_S)
    found = Operator(tmp_path, capsys)
    yield found
    assert found.checked == {*declared}


@pytest.fixture
def system(operator):
    with launch(data=operator.data, in_process=True, allow_tmpfs=True):
        yield locate(None, operator.data)


@pytest.fixture
def shop(system):
    """Return an app that does not run yet, its class, a client, and an event that ends all slow calls."""
    app, order, released = plain.new_app()
    with SyncClient("ann") as client:
        try:
            yield app, order, client, released
        finally:
            released.set()


def refuse(*_):
    raise OSError("no route")


# ---------------------------------------------------------------------- health, and the monitoring itself


def test_a_healthy_system_has_no_problem_and_no_alert(operator, shop):
    app, order, client, _ = shop
    with app.start():
        client.actor(order, "1").place()
        text = operator.run("metrics")[1]
        assert operator.run("handlers", "status", "--json")[1]["problems"] == []
    assert kinds_in(text) <= OF_THIS_MACHINE
    assert operator.alerts(series_of(text), hours=24) <= {*map(alert_of, OF_THIS_MACHINE)}


@causes("silent", "no_metrics", "problems_unknown", "disk_full_in_a_day")
def test_what_only_prometheus_can_see(operator):
    with launch(data=operator.data, in_process=True, allow_tmpfs=True):
        collector = SystemCollector(locate(None, operator.data))
        well = series_of(collector.text())
    eventually(lambda: kinds_in(collector.text()) == {"silent"}, DEADLINE_S, "the exporter misses the system")
    operator.is_alerted("silent", series_of(collector.text()))
    exporter_killed = {name: values.replace(f"x{STEPS}", "x10") for name, values in well.items()}
    assert operator.alerts(exporter_killed) & {"TrilogueSilent", "TrilogueNoMetrics"} == {"TrilogueSilent"}
    operator.is_alerted("no_metrics", {})
    operator.is_alerted("problems_unknown", {name: values for name, values in well.items() if "_problems" not in name})
    shrinking = {name: f"1000000-5000x{STEPS}" for name in well if "disk_free" in name}
    operator.is_alerted("disk_full_in_a_day", well | shrinking)


def test_a_healthy_system_hides_no_alert_of_another_with_its_name(operator):
    def scrape(data):
        with launch(data=operator.root / data, in_process=True, allow_tmpfs=True):
            series = series_of(SystemCollector(locate(None, operator.root / data)).text())
        return {name.replace("{", '{job="a",', 1): values for name, values in series.items()}

    def ending(series):
        return {name: values.replace(f"x{STEPS}", "x10") for name, values in series.items()}

    def backed_up(series, age_s):
        [name] = [name for name in series if "_connections{" in name and "supervisor" in name]
        return series | {name.replace("connections", "backup_age_seconds"): f"{age_s}x{STEPS}"}

    well = scrape("well")
    for ill in (scrape("other"), {name.replace('job="a"', 'job="copy"'): values for name, values in well.items()}):
        assert "TrilogueSilent" in operator.alerts(well | ending(ill))
        assert "TrilogueBackupOld" in operator.alerts(backed_up(well, 60) | backed_up(ill, 200_000))


@causes("apps_unexamined", "token_expiring")
def test_a_watching_token_that_expires_tomorrow(operator, system, monkeypatch):
    token = new_token(system.token, Rights("grafana", watch=True, expires_s=int(time.time()) + 86_400))
    (operator.root / "watch").write_text(token)
    monkeypatch.setenv("TRILOGUE_TOKEN_FILE", str(operator.root / "watch"))
    operator.options = ["--address", system.addresses[0]]
    assert operator.hears("apps_unexamined", "token_expiring", by=["status"]) == [0]
    assert "the token of grafana is valid until" in operator.run("status")[1]


def test_a_group_that_cannot_be_read_keeps_its_problems(operator, system, shop, monkeypatch):
    app, order, client, _ = shop
    with app.start():
        client.actor(order, "1").place()
    watched = doctor.Watch(system, groups_every_s=0, set_up_in_s=DEADLINE_S)

    def found():
        return {one.kind.name for one in asyncio.run(watched.look()).problems}

    async def too_slow(*_):
        raise TimeoutError

    assert found() & {"app_stopped", "no_worker"}
    monkeypatch.setattr(groups.operator_commands, "groups", too_slow)
    eventually(lambda: "apps_unexamined" in found(), DEADLINE_S, "a read has failed")
    assert found() & {"app_stopped", "no_worker"}


def test_a_problem_that_has_ended_is_reset_in_rays_metrics(system, shop, monkeypatch):
    def values(samples):
        return {one.labels["kind"]: one.value for one in samples if one.name.endswith("_problems")}

    sampler = LeaderSampler(system, {"system": "s"})
    with monkeypatch.context() as patch:
        patch.setattr(os, "nice", lambda _: 5)
        samples = sampler.sample(leads=True)
    assert values(samples)["low_priority"] == 1
    assert len({(*sorted(one.labels),) for one in samples if one.name.endswith("_problems")}) == 1
    assert not any(values(sampler.sample(leads=False)).values())
    monkeypatch.setattr(os, "nice", lambda _: 5)
    sampler.sample(leads=True)
    monkeypatch.setattr(os, "nice", lambda _: 0)
    assert values(sampler.sample(leads=True))["low_priority"] == 0


# ---------------------------------------------------------------------- apps

EVERYWHERE = ("status", "handlers status", "doctor")


@causes("app_stopped", "no_worker")
def test_an_app_without_a_worker(operator, shop):
    app, order, client, _ = shop
    with app.start():
        client.actor(order, "1").place()
    assert operator.hears("app_stopped", by=EVERYWHERE)[:2] == [0, 1]
    client.actor(order, "1").place.send()
    assert operator.hears("no_worker", by=EVERYWHERE) == [0, 1, 1]
    assert "shop has no worker" in operator.run("top")[1]


@causes("no_worker")
def test_an_overdue_schedule_without_a_worker(operator, shop):
    app, order, client, _ = shop
    with app.start():
        client.actor(order, "1").place.schedule(every=2)()
        client.actor(order, "1").place()
    assert operator.hears("no_worker", by=EVERYWHERE) == [0, 1, 1]
    assert "1 overdue timer in 1 session" in operator.run("handlers", "status")[1]


@causes("workers_missing")
def test_an_app_that_has_lost_one_of_its_two_workers(operator, system, shop):
    app = shop[0]
    first = WorkerThread(app.group, system.client(), 0, 2)
    try:
        assert operator.hears("workers_missing", by=["status"]) == [0]
        assert "shop has 1 worker fewer than were deployed" in operator.run("doctor")[1]
        with worker_process(operator, OLD_APP):
            eventually(lambda: "workers_missing" not in kinds_in(operator.run("metrics")[1]), DEADLINE_S, "it has two")
    finally:
        first.stop()
        first.ended.result(DEADLINE_S)


@causes("sessions_parked")
def test_a_handler_that_fails(operator, shop):
    app, _, client, _ = shop
    app.on("mail/*", retry=RetryPolicy(attempts=1))(refuse)
    with app.start():
        client.send("mail/1", b"")
        assert operator.hears("sessions_parked", by=EVERYWHERE) == [0, 1, 1]


def look_later(monkeypatch, seconds):
    """Let the clock with which a status measures the ages of calls be ahead."""
    monkeypatch.setattr(group_status, "wall_us", lambda: time.time_ns() // 1000 + 1_000_000 * seconds)


@causes("step_failing")
def test_a_step_that_keeps_failing(operator, shop, monkeypatch):
    app, _, client, _ = shop
    look_later(monkeypatch, kinds.PERSISTENT_S)

    @app.on("mail/*")
    async def deliver(event, ctx):
        await ctx.once("send", refuse, retry=RetryPolicy(first_delay_s=5))

    with app.start():
        client.send("mail/1", b"")
        assert operator.hears("step_failing", by=EVERYWHERE) == [0, 0, 1]


@causes("backlog_old", "call_hung", "worker_blocked")
def test_slow_calls(operator, shop, monkeypatch):
    app, order, client, released = shop
    look_later(monkeypatch, 60 * groups.BACKLOG_AGE_MINUTES_MAX)
    give_clients(monkeypatch, hung_ms=86_400_000)
    with app.start(), contextlib.ExitStack() as stack:
        stack.callback(released.set)
        client.actor(order, "1").hang.send()
        assert operator.hears("backlog_old", by=EVERYWHERE)[:2] == [0, 0]
        give_clients(monkeypatch, hung_ms=1_000)
        assert operator.hears("call_hung", by=EVERYWHERE) == [0, 0, 1]
        assert "backlog_old" not in kinds_in(operator.run("metrics")[1]), "the hung call explains the backlog"
        client.actor(order, "2").block.send()
        assert operator.hears("worker_blocked", by=EVERYWHERE) == [0, 0, 1]


@causes("reader_behind")
def test_a_dead_reader_is_reported_until_it_is_forgotten(operator, shop, monkeypatch):
    _, _, client, _ = shop

    async def later_us(source, now_us=PatternSource.now_us):
        return await now_us(source) + READER_LAG_S_MAX * 1_000_000

    monkeypatch.setattr(PatternSource, "now_us", later_us)
    for number in range(8):
        client.send(f"chat-{number}", b"")
    with client.follow("chat-*", share=(1, 2), name="index"):
        pass
    with client.follow("chat-*", share=(0, 2), name="index", live=False) as messages:
        assert 0 < len([*messages]) < 8
    assert operator.hears("reader_behind")[0] == 0
    assert re.search(r"reader +index: lag none in share 0, lag \d.* in share 1", operator.run("status")[1])
    assert re.search(r'reader_lag_seconds\{.*reader="index",share="0".*\} 0.0\n', operator.run("metrics")[1])
    assert operator.run("forget", "$trilogue/readers/index")[0] == 0
    assert "index" not in operator.run("status")[1]


@causes("workers_frozen")
def test_a_frozen_worker_with_a_waiting_call(operator, system, monkeypatch):
    give_clients(monkeypatch, frozen_ms=1_000)
    (operator.root / "frozen_shop.py").write_text(OLD_APP)
    command = [sys.executable, "-m", "trilogue.cluster", "handlers", "run", "frozen_shop:app", *operator.options]
    with subprocess.Popen(command, cwd=operator.root, env={**os.environ, "PYTHONPATH": str(operator.root)}) as worker:
        try:
            eventually(
                lambda: (
                    "ray_trilogue_handler_workers" in (text := operator.run("metrics")[1])
                    and "app_stopped" not in kinds_in(text)
                ),
                DEADLINE_S,
                "it works",
            )
            worker.send_signal(signal.SIGSTOP)
            assert "workers_frozen" not in kinds_in(operator.run("metrics")[1])
            assert operator.run("call", "Order/1", "ship", "--one-way")[0] == 0
            assert operator.hears("workers_frozen", by=EVERYWHERE) == [0, 1, 1]
        finally:
            worker.kill()


@causes("calls_failed", "failed_calls_expiring")
def test_a_failed_call_is_reported_until_it_is_resumed(operator, shop, monkeypatch):
    app, order, client, _ = shop
    with app.start():
        with pytest.raises(Exception, match="a bug"):
            client.actor(order, "1").fail()
        assert operator.hears("calls_failed", by=EVERYWHERE)[:2] == [0, 0]
        assert "failed_calls_expiring" not in kinds_in(operator.run("metrics")[1])
        give_clients(monkeypatch, failures_notice_ms=30 * 86_400_000)
        assert operator.hears("failed_calls_expiring", by=EVERYWHERE)[:2] == [0, 0]
        expires_ms = operator.run("handlers", "status", "--json")[1]["groups"][0]["failed"]["expires_ms"]
        assert round((expires_ms / 1000 - time.time()) / 86_400) == 30


@causes("failed_calls_dropped")
def test_a_dropped_call_is_reported_also_after_its_worker_has_ended(operator, shop, monkeypatch):
    app, order, client, _ = shop
    give_clients(monkeypatch, listed_errors_max=1)
    with app.start():
        for _ in range(2):
            with pytest.raises(Exception, match="a bug"):
                client.actor(order, "1").fail()
    operator.hears("failed_calls_dropped", by=EVERYWHERE)
    assert "has dropped 1 failed call" in operator.run("doctor")[1]


@causes("signals_unreceived")
def test_a_signal_that_no_wait_gets_is_reported_also_after_its_worker_has_ended(operator, shop):
    app, order, client, _ = shop
    with app.start():
        pass
    handle = client.actor(order, "1").fail.start()
    assert handle.signal("aproval", 10)
    with app.start(), pytest.raises(Exception, match="a bug"):
        handle.result()
    operator.hears("signals_unreceived", by=EVERYWHERE)
    assert "signal  'aproval' for call 1 to Order/1 was dropped" in operator.run("handlers", "status")[1]


@causes("worker_warning")
def test_a_handler_that_blocks_its_worker(operator, shop):
    app, _, client, _ = shop
    app.on("mail/*")(lambda event, ctx: time.sleep(1.5))

    with app.start():
        client.send("mail/1", b"")
        assert operator.hears("worker_warning", by=EVERYWHERE)[:2] == [0, 0]


@contextlib.contextmanager
def worker_process(operator, source):
    (operator.root / "shop.py").write_text(source)
    command = [sys.executable, "-m", "trilogue.cluster", "handlers", "run", "shop:app", *operator.options]
    with subprocess.Popen(command, cwd=operator.root, stdout=subprocess.PIPE) as worker:
        try:
            assert worker.stdout.readline()
            yield
        finally:
            worker.kill()


@causes("patterns_differ")
def test_two_programs_with_one_name(operator, system):
    app = App("shop")
    app.on("sms/*")(lambda event, ctx: None)
    with app.start(), worker_process(operator, OLD_APP):
        assert operator.hears("patterns_differ", by=EVERYWHERE)[:2] == [0, 1]


@causes("workers_outdated")
def test_a_worker_of_an_earlier_version_is_reported(operator):
    options = {"data": str(operator.data), "in_process": True, "allow_tmpfs": True}
    source = f"import json, sys\nfrom trilogue import launch\nwith launch(**{options}):\n{EVALUATE_LINES}"
    with program(source, next_version.install(operator.root / "next")) as later:
        assert later("True")
        with worker_process(operator, OLD_APP):
            assert operator.hears("workers_outdated", by=EVERYWHERE) == [0, 0, 1]


# ---------------------------------------------------------------------- deadlines


@causes("certificate_expiring")
@pytest.mark.parametrize("whose", ["system's certificate", "authority of the certificate", "certificate of the client ann"])
def test_a_certificate_that_expires_in_three_days(operator, whose):
    own = certs.issue(
        operator.root / "certs", days=3 if "system" in whose else 100, authority_days=3 if "authority" in whose else 100
    )
    anns = certs.issue(operator.root / "certs", "ann", days=3 if "ann" in whose else 100)
    with launch(data=operator.data, in_process=True, allow_tmpfs=True, tls=own, mutual=True):
        with SyncClient(
            "ann", address=locate(None, operator.data).addresses[0], token=operator.data / "token", tls=anns
        ) as ann:
            ann.send("room", b"")
            assert operator.hears("certificate_expiring") == [0, 1]
            problems = operator.run("status", "--json")[1]["problems"]
            [sentence] = [one["sentence"] for one in problems if one["kind"] == "certificate_expiring"]
            assert whose in sentence
        if "system" in whose:
            certs.issue(operator.root / "certs")
            assert "certificate_expiring" not in kinds_in(operator.run("metrics")[1])


@causes("backup_old")
def test_a_backup_of_two_days_ago(operator, system):
    asyncio.run(request_supervisor(system, wire.BackedUp(2 * 86_400_000)))
    operator.hears("backup_old")


@causes("disk_almost_full")
def test_a_disk_with_a_tenth_left(operator, monkeypatch):
    usage = shutil.disk_usage(operator.root)
    monkeypatch.setattr(shutil, "disk_usage", lambda _: usage._replace(total=10 * usage.free))
    with launch(data=operator.data, in_process=True, allow_tmpfs=True):
        assert operator.hears("disk_almost_full") == [0, 1]
        assert [one["kind"] for one in operator.run("doctor", "--json")[1]["findings"]].count("disk_almost_full") == 1


# ---------------------------------------------------------------------- processes


@contextlib.contextmanager
def bare_system(operator, monkeypatch, later_code=None):
    (operator.root / "token").write_text(TOKEN)
    monkeypatch.setenv("TRILOGUE_TOKEN_FILE", str(operator.root / "token"))
    with BareSystem(operator.root, stores=3) as bare:
        bare.start("store-1", "store-2", "session-0")
        bare.start("store-3", code=later_code)
        bare.take("session-0")
        bare.until("session-0", state="open")
        operator.options = ["--address", ",".join(bare.addresses)]
        yield bare


@causes("upgrade_unfinished", "clock", "actors_missing", "no_majority", "partition_closed")
def test_an_upgraded_store_a_wrong_clock_and_lost_stores(operator, monkeypatch):
    with bare_system(operator, monkeypatch, next_version.install(operator.root / "next")) as bare:
        operator.hears("upgrade_unfinished")
        bare.set_clocks(3_600)
        operator.hears("clock")
        bare.kill("store-2", "store-3")
        assert operator.hears("actors_missing", "no_majority", "partition_closed") == [1, 1]


@causes("gateway_silent")
def test_a_gateway_that_is_killed(operator, system):
    command = [sys.executable, "-m", "trilogue.cluster", "gateway", "--port", "0", *operator.options]
    with subprocess.Popen(command, stdout=subprocess.DEVNULL) as gateway:
        try:
            eventually(lambda: operator.run("status", "--json")[1]["gateways"], DEADLINE_S, "the gateway reports")
        finally:
            gateway.kill()
    operator.hears("gateway_silent")
    series = series_of(operator.run("metrics")[1])
    forgotten = {name: values.replace(f"x{STEPS}", "x2") for name, values in series.items() if "gateway" in name}
    assert "TrilogueGatewaySilent" in operator.alerts(series | forgotten)
    [silent] = [name for name in series if "gateway_up" in name]
    replaced = {silent.replace('gateway="', 'gateway="new-'): f"1x{STEPS}"}
    assert "TrilogueGatewaySilent" not in operator.alerts(series | forgotten | replaced)


@causes("no_worker", "copies_below_target", "ray_head_down", "killed_first")
def test_on_ray_where_the_supervisor_exports_the_problems_too(operator):
    local = LocalSystem(1, ("--stores", "3", "--min-copies", "2", "--spare-sessions", "0"))
    local.environment |= {"RAY_gcs_rpc_server_reconnect_timeout_s": "3600"}
    with local:
        operator.options = ["--data", str(local.data)]
        with worker_process(operator, OLD_APP):
            pass
        assert local.run("send", "Order/1", "a message").returncode == 0
        operator.hears("no_worker")
        eventually(lambda: "no_worker" in kinds_in(scrape_of_ray(local)), 2 * DEADLINE_S, "Ray exports the problem")
        for store in "store-1", "store-2", "store-3":
            with open(f"/proc/{local.pid_of(store)}/oom_score_adj", "w") as score:
                score.write("1000")
        operator.hears("killed_first", by=["doctor"])
        local.signal(local.pid_of("store-3"), signal.SIGKILL)
        (local.data / "store-3").rename(local.root / "lost")
        (local.data / "store-3").touch()  # Its successor cannot open this.
        assert local.run("send", "Order/1", "missed by the lost store", "--timeout", "60").returncode == 0
        operator.hears("copies_below_target")
        [head] = [one for one in local.processes() if one.name() == "gcs_server"]
        local.signal(head.pid, signal.SIGKILL)
        assert operator.hears("ray_head_down") == [1, 1]


def scrape_of_ray(local):
    folder = os.path.join(local.run_file()["ray"]["temp_dir"], "session_latest")
    [name] = [one for one in os.listdir(folder) if one.startswith("metrics_export_port_")]
    with open(os.path.join(folder, name)) as file:
        port = file.read()
    headers = {"Authorization": f"Bearer {(local.data / 'ray_token').read_text().strip()}"}
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    with opener.open(urllib.request.Request(f"http://127.0.0.1:{port}/metrics", headers=headers), timeout=DEADLINE_S) as answer:
        return answer.read().decode()


# ---------------------------------------------------------------------- the set-up


@causes("rotation_unfinished")
def test_a_token_that_is_not_retired(operator, system):
    assert operator.run("tokens", "rotate")[0] == 0
    assert operator.hears("rotation_unfinished", by=["doctor"]) == [1]


@causes("few_open_files")
def test_a_low_limit_of_open_files(operator, system):
    limits = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (1_024, limits[1]))
    try:
        assert operator.hears("few_open_files", by=["doctor"]) == [1]
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, limits)


@causes("fsync", "disk_unusable", "clocks_differ", "low_priority")
def test_an_operating_system_that_misbehaves(operator, system, monkeypatch):
    with monkeypatch.context() as patch:
        sync = system_calls.sync_data
        patch.setattr(system_calls, "sync_data", lambda file: (sync(file), time.sleep(0.03)))
        operator.hears("fsync", by=["doctor"])
    with monkeypatch.context() as patch:
        patch.setattr(host_checks, "time_syncs_s", refuse)
        operator.hears("disk_unusable", by=["doctor"])
    monkeypatch.setattr(doctor, "wall_us", lambda: time.time_ns() // 1000 + 600_000_000)
    operator.hears("clocks_differ", by=["doctor"])
    monkeypatch.setattr(os, "nice", lambda _: 5)
    operator.hears("low_priority")


# ---------------------------------------------------------------------- changed responses


def on_machines(actor, *hosts):
    """Move the stores to these machines, as far as their status says."""
    if actor["role"] == "store":
        actor["address"] = actor["address"].replace("127.0.0.1", hosts[int(actor["name"][-1]) - 1])
    elif actor["role"] == "supervisor":
        actor["machines"] = {f"store-{k}": f"127.0.0.{k}" for k in (1, 2, 3)}
    else:
        actor["workers"] = {"shop": {"a:1": True}}


def of(role, **fields):
    return lambda actor: actor.update(fields if actor["role"] == role else {})


FAILED_DIVISION = {"before": 1, "partitions": 2, "step": "copying", "percent": 5, "problem": "a child differs"}
REPORTED = {
    "store_closed": of("store", state="full"),
    "closed_by_move": of("session", closed="this system is closed"),
    "partitions_full": of("session", refuses_messages="store-1 is full"),
    "refill_does_not_end": of("store", frames_bad=[[0, 1]]),
    "index_trouble": lambda actor: actor["role"] == "store" and actor["index"].update(trouble="disk I/O error"),
    "throttling": of("session", is_paused=True),
    "saturated": of("session", busy_cores=0.99),
    "division_failed": of("supervisor", division=FAILED_DIVISION),
    "move_unfinished": of("supervisor", ray_moves=1),
    "retention_behind": of("session", retention_behind_s=600),
    "copies_together": lambda actor: on_machines(actor, "127.0.0.1", "127.0.0.1", "127.0.0.2"),
    "workers_together": lambda actor: on_machines(actor, "127.0.0.1", "127.0.0.2", "127.0.0.3"),
}
MEASURED = {
    "nodes_kept": of("supervisor", releasable={"127.0.0.1": "a"}),
    "ray_without_token": of("supervisor", ray_has_token=False, run=None),
    "port_taken": of("session", address="127.0.0.1:1"),
    "no_tls": of("session", address="192.0.2.1:1"),
}
CAUSED.update(REPORTED, MEASURED)


@pytest.mark.parametrize("declared", [(kind,) for kind in REPORTED | MEASURED], ids=lambda kinds: kinds[0])
def test_what_an_actor_reports(operator, monkeypatch, declared):
    [kind], summarize = declared, status._summarize

    def changed(system, actors, route):
        edited = copy.deepcopy(actors)
        for actor in edited.values():
            (REPORTED | MEASURED)[kind](actor)
        return summarize(system, edited, route) | {"addresses": [one["address"] for one in actors.values()]}

    with launch(data=operator.data, in_process=True, allow_tmpfs=True, stores=3, copies=3):
        monkeypatch.setattr(status, "_summarize", changed)
        monkeypatch.setattr(doctor, "connection_to", lambda at, trust: connection_to(f"127.0.0.1:{at.split(':')[1]}", trust))
        codes = operator.hears(kind, by=["doctor"] if kind in MEASURED else ["doctor", "status"])
        assert kind in MEASURED or codes[1] == (kind == "store_closed")


@causes("versions_differ", "head_unprotected")
def test_what_a_second_machine_reports(operator, system, monkeypatch):
    of_machines, of_head_loss = doctor.of_machines, doctor.of_head_loss

    def with_second(machines):
        [facts] = machines.values()
        return {**machines, "127.0.0.2": {**facts, "versions": {"Ray": "1"}, "ray_variables": {}}}

    monkeypatch.setattr(doctor, "of_machines", lambda machines: of_machines(with_second(machines)))
    on_ray = {"ray": {"address": "127.0.0.2:1"}}
    monkeypatch.setattr(doctor, "of_head_loss", lambda _, machines: of_head_loss(on_ray, with_second(machines)))
    assert operator.hears("versions_differ", "head_unprotected", by=["doctor"]) == [1]


def test_each_kind_of_problem_has_a_cause():
    assert {*KINDS} == CAUSED
