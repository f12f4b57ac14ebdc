"""Adds the conditions that may spoil a result: the measured system's problems, and an unsteady machine."""

from collections.abc import Collection
from dataclasses import replace
from typing import Any

from trilogue.bench.output.ratios import UNSTEADY_MARK, UNSTEADY_SPREAD
from trilogue.bench.output.report import BenchOutcome
from trilogue.cluster.health.kinds import HealthProblem


def with_conditions(outcome: BenchOutcome, problems: Collection[HealthProblem]) -> BenchOutcome:
    """Return the outcome with the JSON keys `problems` and `unsteady`, and a warning for each."""
    summary, warnings = outcome.summary, [f"The system has a problem: {one.text}" for one in problems]
    own: dict[str, Any] = {**outcome.result.own, "problems": [one.as_json() for one in problems]}
    if "unsteady" not in own:  # A comparison has judged by its rounds.
        spreads = {"the floor ran {:.1f} times as fast at one end of the run as at the other": outcome.result.floor.spread}
        spreads["the load ran {:.1f} times as fast in one part of the run as in another"] = outcome.spread
        reasons = [text.format(spread) for text, spread in spreads.items() if spread > UNSTEADY_SPREAD]
        own["unsteady"] = bool(reasons)
        if reasons:
            summary += UNSTEADY_MARK
            advice = "Do not quote these figures. Stop other programs, or use another machine."
            warnings.append(f"The machine was unsteady: {', and '.join(reasons)}. {advice}")
    return replace(outcome, result=replace(outcome.result, own=own), summary=summary, warnings=[*outcome.warnings, *warnings])
