"""Run a real Prometheus server for tests."""

import contextlib
import json
import re
import subprocess
import urllib.parse
import urllib.request
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path
from typing import Any

from local_system.ports import unused_port
from local_system.waiting import eventually
from redis_server import missing
from trilogue.bench.peers.servers import find_server

DEADLINE_S = 600.0


def program(name: str) -> Path:
    """Return the path of `prometheus` or `promtool`. If it is missing, skip the test, or fail in CI."""
    if (found := find_server(name)) is None:
        missing(name)
    return found


def firing_alerts(rules: Path, series: Mapping[str, str], hours: int = 7) -> set[str]:
    """Return the alerts that fire after `hours` of these series, in promtool's notation with steps of 4 minutes."""
    none = {"expr": 'group by (alertname) (ALERTS{alertstate="firing"})', "eval_time": f"{hours}h", "exp_samples": []}
    inputs = [{"series": name, "values": values} for name, values in series.items()]
    test = {"interval": "4m", "input_series": inputs, "promql_expr_test": [none]}
    path = rules.with_name("test.yml")
    path.write_text(json.dumps({"rule_files": [rules.name], "evaluation_interval": "4m", "tests": [test]}))
    done = subprocess.run([program("promtool"), "test", "rules", path], capture_output=True, text=True)
    unexpected = set(re.findall(r'\{alertname="(\w+)"\}', done.stdout + done.stderr))
    assert bool(unexpected) == bool(done.returncode), done.stdout + done.stderr
    return unexpected


@contextlib.contextmanager
def prometheus(root: Path, jobs: dict[str, dict[str, Any]], rules: Path) -> Iterator[Callable[..., Any]]:
    """Run Prometheus and yield an API function: ``ask("query", query="up")``. `jobs` configures each job's targets."""
    address, opener = (
        f"127.0.0.1:{unused_port()}",
        urllib.request.build_opener(urllib.request.ProxyHandler({})),
    )
    config = {
        "global": {"scrape_interval": "5s", "scrape_timeout": "5s", "evaluation_interval": "5s"},
        "rule_files": [str(rules)],
        "scrape_configs": [{"job_name": name, **how} for name, how in jobs.items()],
    }
    (root / "prometheus.yml").write_text(json.dumps(config))

    def ask(what: str, **arguments: Any) -> Any:
        with opener.open(f"http://{address}/api/v1/{what}?{urllib.parse.urlencode(arguments)}", timeout=DEADLINE_S) as answer:
            return json.load(answer)["data"]

    def is_up() -> bool:
        assert process.poll() is None, (root / "prometheus.log").read_text()
        with contextlib.suppress(OSError):
            return bool(ask("rules"))
        return False

    options = f"--config.file={root}/prometheus.yml", f"--storage.tsdb.path={root}/series", f"--web.listen-address={address}"
    with (root / "prometheus.log").open("w") as log, subprocess.Popen([program("prometheus"), *options], stderr=log) as process:
        try:
            eventually(is_up, DEADLINE_S, "Prometheus answers")
            yield ask
        finally:
            process.kill()
