"""Parses, checks and formats the retention rules of `--keep PATTERN=WHAT`. Rules:

1. WHAT is a duration, `forever`, `last:N`, or a duration and `last:N` joined by `+`.
2. A rule that can never apply is refused, because its author expects it to protect or delete something.
3. The rules are always replaced as a whole. New rules may not omit an existing `forever` rule if its sessions would then lose
   messages, unless the user confirms that. ``omitted_rules`` protects the sessions of other rules.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping, Sequence
from typing import Any, Final

from trilogue.actors.protocol.errors import InvalidSession, InvalidSettings
from trilogue.actors.protocol.ids import HIDDEN, check_session
from trilogue.actors.protocol.pattern_relations import covers, may_overlap
from trilogue.actors.protocol.retention_policy import RULES_MAX, RetentionPolicy, RetentionRule
from trilogue.cluster.config.quantities import FOREVER, KeepFor, seconds_of, time_text

NONE: Final = "none"
LAST_MESSAGES_MAX: Final = 10**12
EXAMPLES: Final = "'tokens-*=1h', 'order-*=forever', 'log-*=last:100' or 'log-*=1h+last:100'"

Keep = str | Sequence[str] | Mapping[str, KeepFor]


def parse_rules(keep: Keep) -> tuple[RetentionRule, ...]:
    """Parse {pattern: what} or "PATTERN=WHAT" strings, in order. `none` gives no rules. Raises `InvalidSettings`."""
    if isinstance(keep, Mapping):
        pairs: Iterable[tuple[Any, Any]] = keep.items()
    else:
        texts = [*keep] if isinstance(keep, list | tuple) else [keep]
        pairs = [] if [str(text).strip().lower() for text in texts] == [NONE] else map(_split, texts)
    rules = tuple(_rule(*pair) for pair in pairs)
    if len(rules) > RULES_MAX:
        raise InvalidSettings(f"--keep is given {len(rules)} times: give at most {RULES_MAX} rules, with wider patterns")
    for k, rule in enumerate(rules):
        if earlier := next((one for one in rules[:k] if covers(one.pattern, rule.pattern)), None):
            advice = "give each pattern once" if earlier.pattern == rule.pattern else "put the narrower pattern first"
            raise InvalidSettings(
                f"{options_text([rule])} would never apply, because {options_text([earlier])} comes first and matches the "
                f"same sessions: {advice}"
            )
    return rules


def _split(text: object) -> tuple[str, str]:
    if not isinstance(text, str) or "=" not in text:
        raise InvalidSettings(f"--keep {text!r}: write PATTERN=WHAT, as in {EXAMPLES}; or only `--keep {NONE}`")
    pattern, _, what = text.rpartition("=")
    return pattern, what


def _rule(pattern: str, what: KeepFor) -> RetentionRule:
    option = f"--keep {pattern!r} ="
    _check_pattern(pattern)
    if not isinstance(what, str):
        return RetentionRule(pattern, seconds_of(what, option))
    terms = [term.strip() for term in what.split("+")]
    counts = [term for term in terms if term.lower().startswith("last")]
    times = [term for term in terms if term not in counts]
    if len(counts) > 1 or len(times) > 1 or any(term.isdecimal() or not term for term in times):
        raise InvalidSettings(f"{option} {what!r}: write a duration with its unit, {FOREVER} or last:N, as in {EXAMPLES}")
    keep_s = seconds_of(times[0], option) if times else 0
    if not counts:
        return RetentionRule(pattern, keep_s)
    count = re.fullmatch(r"last[:\s]\s*(?P<last>[0-9]{1,13})", counts[0].lower())
    if count is None or not 1 <= int(count["last"]) <= LAST_MESSAGES_MAX:
        raise InvalidSettings(f"{option} {what!r}: write last:N, with a whole number from 1 to {LAST_MESSAGES_MAX}")
    if times and not keep_s:
        raise InvalidSettings(f"{option} {what!r}: {FOREVER} keeps every message, so give either that or last:N")
    return RetentionRule(pattern, keep_s, int(count["last"]))


def _check_pattern(pattern: str) -> None:
    try:
        check_session(pattern)
    except InvalidSession as error:
        raise InvalidSettings(f"--keep: a pattern has the same limits as a session's name, and {error}") from None
    if pattern.startswith(HIDDEN):
        raise InvalidSettings(f"--keep {pattern!r}: rules do not apply to the internal sessions of handlers and read positions")
    # Stray spaces, quotes or "=" in a pattern would make the rule silently miss the intended sessions.
    if pattern != pattern.strip() or pattern[0] in "'\"":
        raise InvalidSettings(f"--keep {pattern!r}: remove the spaces or quotes around the pattern, or match them with ?")
    if "=" in pattern:
        raise InvalidSettings(f"--keep {pattern!r}: give each rule its own --keep, and match a = in a name with ?")


def check_change(before: Sequence[RetentionRule], now: RetentionPolicy) -> None:
    """Raise `InvalidSettings` if the policy `now` omits a `forever` rule and could delete messages of its sessions (rule 3)."""
    named = {rule.pattern for rule in now.rules}
    for rule in before:
        if rule.is_forever and rule.pattern not in named and _may_delete(now, rule.pattern):
            raise InvalidSettings(
                f"--keep replaces all rules, and without {options_text([rule])} those sessions would lose messages: repeat "
                "that rule, or add --confirm-keep to delete them now"
            )


def _may_delete(policy: RetentionPolicy, pattern: str) -> bool:
    for rule in policy.rules:
        if rule.is_forever and covers(rule.pattern, pattern):
            return False
        if not rule.is_forever and may_overlap(rule.pattern, pattern):
            return True
    return bool(policy.keep_s or policy.keep_bytes)


def options_text(rules: Iterable[Sequence[Any]]) -> str:
    """Format rules as the options of `trilogue up` that set them."""
    texts = (f"{pattern}={_what_text(keep_s, last)}".replace("'", "'\\''") for pattern, keep_s, last in rules)
    return " ".join(f"--keep '{text}'" for text in texts) or f"--keep {NONE}"


def _what_text(keep_s: int, last: int) -> str:
    if not last:
        return time_text(keep_s)
    return f"{time_text(keep_s)}+last:{last}" if keep_s else f"last:{last}"
