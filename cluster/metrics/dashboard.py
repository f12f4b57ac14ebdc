"""The Grafana dashboard, and the Prometheus alert for each kind of problem. In a query, `@name` stands for that metric."""

import json
import re
from pathlib import Path
from typing import Any, Final, NamedTuple

import yaml

from trilogue.cluster.file_owners import refuse_root
from trilogue.cluster.files import write_whole
from trilogue.cluster.health.kinds import KINDS, NO_METRICS, ProblemKind
from trilogue.cluster.metrics.definitions import PREFIX

SYSTEM_LABELS: Final = ("job", "system", "system_id")
"""The labels that tell systems apart. A restored copy has its original's name and id, so only its Prometheus job differs.
`instance` is not among them, because the leading Supervisor moves between Ray's nodes."""


def alert_name(kind: ProblemKind) -> str:
    return "Trilogue" + (kind.shares_alert_of or kind.name).title().replace("_", "")


def alert_rules() -> dict[str, Any]:
    return {"groups": [{"name": "trilogue", "rules": [_rule(kind) for kind in KINDS.values() if not kind.shares_alert_of]}]}


def _rule(kind: ProblemKind) -> dict[str, Any]:
    names = "|".join(one.name for one in KINDS.values() if alert_name(one) == alert_name(kind))
    labels = ", ".join(filter(None, ("$system", kind.about)))
    query = kind.query.replace("$problem", f'max by ({labels}) (@problems{{kind=~"{names}"}}) > 0')
    text = f"{'' if kind is NO_METRICS else '{system} ({job}, {system_id}): '}{kind.summary}: {kind.remedy}"
    return {
        "alert": alert_name(kind),
        "expr": query.replace("@", PREFIX).replace("$system", ", ".join(SYSTEM_LABELS)),
        "for": kind.lasts,
        "labels": {"severity": kind.severity},
        "annotations": {"summary": re.sub(r"{(\w+)}", r"{{ $labels.\1 }}", text)},
    }


SOURCE: Final = {"type": "prometheus", "uid": "${datasource}"}
ONE_SYSTEM: Final = ",".join(f'{label}="${label}"' for label in SYSTEM_LABELS)
GRID_WIDTH, PANEL_HEIGHT = 24, 7


class Panel(NamedTuple):
    """One graph. `unit` is a Grafana unit id, and `queries` maps each legend to its query."""

    title: str
    unit: str
    queries: dict[str, str]


def _rate(name: str, by: str = "") -> str:
    return f"sum by ({by}) (rate(@{name}[$__rate_interval]))"


def _each(label: str, name: str, how: str = "max") -> dict[str, str]:
    return {"partition {{partition}}" if label == "partition" else f"{{{{{label}}}}}": f"{how} by ({label}) (@{name})"}


ROWS: Final = {
    "Problems": (Panel("Problems", "short", {"{{severity}}: {{kind}}": "sum by (severity, kind) (@problems)"}),),
    "Messages": (
        Panel(
            "Messages per second",
            "short",
            {
                "stored": _rate("stored_messages_total"),
                "delivered": _rate("delivered_messages_total"),
                "retried": _rate("retried_messages_total"),
                "frames": _rate("frames_total"),
            },
        ),
        Panel(
            "Ack latency", "s", {f"p{p}": f"histogram_quantile(0.{p}, {_rate('ack_seconds_bucket', 'le')})" for p in (50, 99)}
        ),
        Panel("Network traffic", "Bps", {"in": _rate("received_bytes_total"), "out": _rate("sent_bytes_total")}),
        Panel("Readers' lag, in messages", "short", _each("partition", "reader_lag_messages")),
        Panel("Named readers' lag", "s", _each("reader", "reader_lag_seconds")),
    ),
    "Safety": (
        Panel(
            "Copies",
            "short",
            {
                "below target": "sum(@missing_copies)",
                "refilling": "sum(@refilling_stores)",
                "damaged frames": "sum(@damaged_frames)",
            },
        ),
        Panel(
            "Availability and spares",
            "short",
            {
                "open partitions": "sum(min by (partition) (@partition_open))",
                "open stores": "sum(max by (actor) (@store_open))",
                "spare SessionActors": "min(@spare_session_actors)",
                "spare votes": "min(@register_spare_votes)",
            },
        ),
        Panel("Failovers", "short", _each("partition", "failovers_total")),
        Panel("Last takeover duration", "s", _each("partition", "takeover_seconds")),
    ),
    "Stores": (
        Panel("fsync, p99", "s", {"{{actor}}": f"histogram_quantile(0.99, {_rate('fsync_seconds_bucket', 'le, actor')})"}),
        Panel("Written", "Bps", {"{{actor}}": _rate("written_bytes_total", "actor")}),
        Panel("Free disk", "bytes", _each("actor", "disk_free_bytes", "min")),
        Panel("Clocks", "s", {"log time ahead": "max(@log_time_ahead_seconds)", "jump": "max(abs(@clock_jump_seconds))"}),
    ),
    "Pressure": (
        Panel("Waiting for a frame", "bytes", _each("partition", "waiting_bytes")),
        Panel(
            "Back-pressure",
            "short",
            {
                "frames in flight": "sum(@uncommitted_frames)",
                "partitions not reading": "sum(@back_pressure)",
                "throttled requests per second": _rate("held_back_requests_total"),
            },
        ),
        Panel(
            "Look-ups per second",
            "short",
            {
                "hot": f"clamp_min({_rate('lookups_total')} - {_rate('cold_lookups_total')}, 0)",
                "cold": _rate("cold_lookups_total"),
            },
        ),
        Panel(
            "Refusals per second",
            "short",
            {
                "{{reason}}": _rate("refusals_total", "reason"),
                "connections": _rate("turned_away_connections_total"),
            },
        ),
    ),
    "Handlers": (
        Panel("Workers", "short", _each("group", "handler_workers")),
        Panel("Messages behind", "short", _each("group", "handler_behind_messages")),
        Panel("Oldest waiting work", "s", _each("group", "handler_oldest_seconds")),
        Panel("Parked sessions", "short", _each("group", "handler_parked_sessions")),
    ),
    "Slow and failing calls": (
        Panel("Calls without progress for 10 s", "short", _each("group", "handler_hung_sessions")),
        Panel("Longest time without progress", "s", _each("group", "handler_hung_seconds")),
        Panel("Blocked workers", "short", _each("group", "handler_blocked_workers")),
        Panel("Retrying sessions", "short", _each("group", "handler_retrying_sessions")),
        Panel("Failed calls", "short", {"{{group}}: {{kind}}": "max by (group, kind) (@handler_failed_calls)"}),
    ),
}


def dashboard() -> dict[str, Any]:
    panels: list[dict[str, Any]] = []
    for number, (title, row) in enumerate(ROWS.items()):
        top, width = number * (PANEL_HEIGHT + 1), GRID_WIDTH // len(row)
        position = {"x": 0, "y": top, "w": GRID_WIDTH, "h": 1}
        panels.append({"type": "row", "title": title, "collapsed": False, "panels": [], "gridPos": position})
        panels += (_graph(one, {"x": k * width, "y": top + 1, "w": width, "h": PANEL_HEIGHT}) for k, one in enumerate(row))
    return {
        "uid": "trilogue",
        "title": "trilogue",
        "schemaVersion": 39,
        "graphTooltip": 1,
        "refresh": "10s",
        "time": {"from": "now-1h", "to": "now"},
        "templating": {
            "list": [{"name": "datasource", "type": "datasource", "query": "prometheus"}, *map(_variable, SYSTEM_LABELS)]
        },
        "panels": [{"id": number, **panel} for number, panel in enumerate(panels, 1)],
    }


def _variable(label: str) -> dict[str, Any]:
    """Return the menu for a label of the system. It offers the values that fit the menus before it."""
    chosen = ",".join(f'{one}="${one}"' for one in SYSTEM_LABELS[: SYSTEM_LABELS.index(label)])
    query = f"label_values({PREFIX}connections{{{chosen}}}, {label})"
    return {"name": label, "type": "query", "datasource": SOURCE, "query": query, "refresh": 2}


def _graph(panel: Panel, position: dict[str, int]) -> dict[str, Any]:
    targets = [
        {"refId": letter, "legendFormat": legend, "expr": re.sub(r"@(\w+)", rf"{PREFIX}\1{{{ONE_SYSTEM}}}", query)}
        for letter, (legend, query) in zip("ABCDEF", panel.queries.items(), strict=False)
    ]
    style = {"fillOpacity": 8, "showPoints": "never", "axisSoftMin": 0, "axisSoftMax": 0.01 if panel.unit == "s" else 1}
    return {
        "type": "timeseries",
        "title": panel.title,
        "gridPos": position,
        "datasource": SOURCE,
        "targets": targets,
        "fieldConfig": {"defaults": {"unit": panel.unit, "custom": style}, "overrides": []},
    }


def write_files(directory: Path) -> dict[str, str]:
    """Write the dashboard and the alert rules, and return their paths. Raises `OSError` or `DirectoryUnusable`."""
    if not directory.exists():
        refuse_root(directory)
    directory.mkdir(parents=True, exist_ok=True)
    board, alerts = directory / "trilogue-dashboard.json", directory / "trilogue-alerts.yml"
    write_whole(board, json.dumps(dashboard(), indent=1).encode() + b"\n", keeps_owner=True, is_public=True)
    write_whole(alerts, yaml.safe_dump(alert_rules(), sort_keys=False, width=200).encode(), keeps_owner=True, is_public=True)
    return {"dashboard": str(board), "alerts": str(alerts)}
