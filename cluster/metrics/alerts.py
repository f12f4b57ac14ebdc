"""Derives the Prometheus alert rules from the kinds of problems."""

import re
from typing import Any, Final

from trilogue.cluster.health.kinds import KINDS, NO_METRICS, ProblemKind
from trilogue.cluster.metrics.definitions import PREFIX

SYSTEM_LABELS: Final = ("job", "system", "system_id")
"""The labels that tell systems apart. A restored copy has its original's name and id, so only its Prometheus job differs.
`instance` is not among them, because the leading Supervisor moves between Ray's nodes."""


def alert_name(kind: ProblemKind) -> str:
    """Return the name of the alert that reports this kind."""
    return "Trilogue" + (kind.shares_alert_of or kind.name).title().replace("_", "")


def alert_rules() -> dict[str, Any]:
    """Return the contents of the Prometheus rule file."""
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
