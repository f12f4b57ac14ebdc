"""Ratios between systems that ran in rounds, and how far they can be trusted. Rules:

1. A ratio is formed within each round, and reported as the median with the range.
2. A range that includes 1 is *inconclusive*. Without any difference, n rounds still agree in 1 of 2^(n - 1) comparisons.
3. The machine counts as unsteady if the same work typically runs `UNSTEADY_SPREAD` times as fast in one round as in another.
"""

from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from statistics import median
from typing import Any, Final

from rich.text import Text

from trilogue.actors.protocol.errors import counted

UNSTEADY_SPREAD: Final = 1.5
UNSTEADY_MARK: Final = " (unsteady machine)"
TRUSTED_ROUNDS_MIN: Final = 5
RATIO_NOTE: Final = "A ratio is the median of the rounds, with their range. A range that includes 1 is inconclusive."


@dataclass(frozen=True, slots=True)
class RoundRatio:
    """The median, the lowest and the highest of the rounds' ratios."""

    median: float
    low: float
    high: float

    @classmethod
    def of(cls, dividends: Sequence[float], divisors: Sequence[float]) -> RoundRatio:
        """Divide two systems' figures round by round."""
        ratios = [dividend / divisor for dividend, divisor in zip(dividends, divisors, strict=True)]
        return cls(round(median(ratios), 3), round(min(ratios), 3), round(max(ratios), 3))

    @property
    def is_tie(self) -> bool:
        """Whether the rounds disagree on which system is faster."""
        return self.low <= 1 <= self.high

    @property
    def range_text(self) -> str:
        """The median and the range, without a verdict."""
        return f"{_digits(self.median)} ({_digits(self.low)}–{_digits(self.high)})"

    @property
    def text(self) -> str:
        """The median and the range, as tables and plots show them."""
        return f"inconclusive: {self.range_text}" if self.is_tie else self.range_text

    def as_json(self) -> dict[str, Any]:
        """Return the ratio as `--json` writes it."""
        return {"median": self.median, "min": self.low, "max": self.high, "tie": self.is_tie}


def _digits(ratio: float) -> str:
    return f"{ratio:.2f}" if ratio < 2 else f"{ratio:.1f}"


@dataclass(frozen=True, slots=True)
class Steadiness:
    """`spread` is the fastest round's rate divided by the slowest's, as the median over all systems and workloads."""

    rounds: int
    spread: float

    @classmethod
    def of(cls, rounds: int, rates: Iterable[Sequence[float]]) -> Steadiness:
        """`rates` has each system's rates at each workload, by round."""
        spreads = [max(each) / min(each) for each in rates if each]
        return cls(rounds, round(median(spreads or [1.0]), 3))

    @property
    def is_unsteady(self) -> bool:
        """Whether the rates vary too much to be quoted (rule 3)."""
        return self.spread > UNSTEADY_SPREAD

    @property
    def warnings(self) -> list[str]:
        """The reasons to doubt this run's figures."""
        found = []
        if self.is_unsteady:
            found.append(
                f"The machine was unsteady: the same work typically ran {self.spread:.1f} times as fast in one round as in "
                "another. Do not quote the rates, and expect wide ranges. Stop other programs, or use another machine."
            )
        if self.rounds < TRUSTED_ROUNDS_MIN:
            found.append(
                f"{counted(self.rounds, 'round')} cannot tell a difference from chance: use {TRUSTED_ROUNDS_MIN} or more."
            )
        return found

    @property
    def notes(self) -> list[Text]:
        """The `warnings`, to be printed below the tables."""
        return [Text(line, "yellow") for line in self.warnings]

    def headline(self, summary: str) -> str:
        """Return a result's summary, which is also its plot's title, with a mark if the machine was unsteady."""
        return summary + UNSTEADY_MARK if self.is_unsteady else summary

    def as_json(self) -> dict[str, Any]:
        """Return the keys that `--json` writes."""
        return {"rounds": self.rounds, "spread": self.spread, "unsteady": self.is_unsteady}
