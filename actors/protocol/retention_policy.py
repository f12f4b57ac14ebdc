"""Which messages a system keeps: rules by session name, and limits for the sessions that no rule matches. Pure."""

from collections.abc import Mapping
from typing import Any, Final, NamedTuple

from trilogue.actors.protocol.errors import ProtocolError
from trilogue.actors.protocol.globs import matches
from trilogue.actors.protocol.ids import HIDDEN

RULES_MAX: Final = 32


class RetentionRule(NamedTuple):
    """How long the messages of some sessions are kept. If `keep_s` and `last` are both 0, they are kept permanently.

    Attributes:
        pattern: A case-sensitive shell glob of session names.
        keep_s: Messages younger than this many seconds are kept.
        last: This many of each session's newest messages are kept, in addition to those that `keep_s` keeps.
    """

    pattern: str
    keep_s: int = 0
    last: int = 0

    @property
    def is_forever(self) -> bool:
        """Whether the rule deletes nothing."""
        return not self.keep_s and not self.last


class RetentionPolicy(NamedTuple):
    """A system's retention settings, as `Client.retention` returns them.

    Attributes:
        rules: The rules by session name. Only the first rule that matches a session applies to it.
        keep_s: If no rule matches a session, its messages are deleted after this many seconds. 0 means no limit.
        keep_bytes: If a partition exceeds this size, its oldest messages that no rule covers are deleted. 0 means no limit.
    """

    rules: tuple[RetentionRule, ...] = ()
    keep_s: int = 0
    keep_bytes: int = 0

    def rule_for(self, session: str) -> RetentionRule | None:
        """Return the rule that applies to the session, or None if `keep_s` and `keep_bytes` apply. No rule applies to the
        internal sessions of handlers and read positions."""
        if session.startswith(HIDDEN):
            return None
        return next((rule for rule in self.rules if matches(session, rule.pattern)), None)


def rules_of(items: Any) -> tuple[RetentionRule, ...]:
    """Build rules from an array of [pattern, keep_s, last]. Raises `ProtocolError` for any other shape."""
    if not isinstance(items, list | tuple) or len(items) > RULES_MAX or not all(map(_is_rule, items)):
        raise ProtocolError("the retention rules have an unknown shape")
    return tuple(map(RetentionRule._make, items))


def _is_rule(item: Any) -> bool:
    is_typed = isinstance(item, list | tuple) and [*map(type, item)] == [str, int, int]
    return is_typed and all(0 <= number < 1 << 40 for number in item[1:])


def policy_in(status: Mapping[str, Any]) -> RetentionPolicy:
    return RetentionPolicy(rules_of(status["keep_rules"]), status["keep_s"], status["keep_bytes"])


def policy_as_json(policy: RetentionPolicy) -> dict[str, Any]:
    return {**policy._asdict(), "rules": [rule._asdict() for rule in policy.rules]}
