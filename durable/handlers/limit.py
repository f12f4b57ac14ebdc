"""`Limit`: what `App.limit` returns. It holds only settings, and its blocks (``limit_blocks``) find their worker."""

from dataclasses import dataclass, field
from decimal import Decimal
from numbers import Real
from typing import Final, NoReturn

from trilogue.actors.protocol.delivery.named_limits import COST_UNITS
from trilogue.actors.protocol.errors import InvalidRange, UsageError
from trilogue.client.connection.queries import check_count
from trilogue.commits.calls.call_messages import check_name
from trilogue.commits.calls.schedules import Duration, microseconds_in
from trilogue.durable.handlers.limit_blocks import LimitBlock
from trilogue.wire import CONCURRENCY_MAX, LimitSettings

RATE_MAX: Final = 10**12
PER_S_MIN: Final = 0.001


@dataclass(slots=True)
class _LimitHistory:
    """Implements `LimitHistory`. Ray pickles it with each `Limit`, so other releases look for it in this module."""

    inner_names: set[str] = field(default_factory=set)
    grants: int = 0


class Limit:
    """A limit on the use of an outside service, which all workers share. `App.limit` creates it."""

    def __init__(self, settings: LimitSettings, /) -> None:
        self._settings = settings
        self._history = _LimitHistory()

    def __call__(self, cost: float = 1) -> LimitBlock:
        """Return one use, for ``async with limit(cost=3):``. A plain step, which runs in a thread, leaves out `async`.

        Entering waits for the use's turn. It raises `UsageError` outside of a worker's async methods, handlers and steps.
        Blocks may be nested: all their rates hold at the moment when the innermost begins.
        Raises `InvalidRange` if the cost is negative, or above the rate.
        """
        units, rate = _units_in("cost", cost, 0), self._settings.rate
        if 0 < rate < units:
            text = f"cost={cost} can never fit into the rate of {self!r}, which is {rate / COST_UNITS:,.10g}"
            raise InvalidRange(f"{text}: divide the work, or raise both rate and per")
        return LimitBlock(self._settings, units if rate else 0, self._history)

    def _refuse(self, *_: object) -> NoReturn:
        raise UsageError(f"call {self!r} to use it: `async with limit():`, or `async with limit(cost=…):`")

    __enter__ = __exit__ = __aenter__ = __aexit__ = _refuse

    def __repr__(self) -> str:
        return f"<limit {self._settings.name}>"


def limit_settings(group: str, name: str, rate: float | None, per: Duration, concurrency: int | None) -> LimitSettings:
    """Check the arguments of `App.limit`."""
    name = check_name("limit", name)
    if rate is None and concurrency is None:
        raise UsageError(f"the limit {name!r} limits nothing: give rate=, concurrency= or both")
    return LimitSettings(
        f"{group}/{name}",
        0 if rate is None else _units_in("rate", rate, 1 / COST_UNITS),
        -(-microseconds_in("per", per, PER_S_MIN) // 1000),
        0 if concurrency is None else check_count("concurrency", concurrency, 1, CONCURRENCY_MAX),
    )


def _units_in(what: str, value: object, least: float) -> int:
    if isinstance(value, bool) or not isinstance(value, Real | Decimal) or not least <= float(value) <= RATE_MAX:
        raise InvalidRange(f"{what}={value!r:.100}: give a number from {least:g} to {RATE_MAX:,}")
    return round(float(value) * COST_UNITS)
