"""Parses, applies and formats the retention rules of `--keep PATTERN=WHAT`.

WHAT is a duration, `forever`, `last:N`, a duration and `last:N` joined by `+`, or `none`, which removes the rule. A rule that
can never apply is refused, because its author expects it to protect or delete something.

A rule that is not named stays, and keeps its sessions, except those for which a new rule has a narrower pattern. Beside
`log-*`, a new `log-eu-*` goes first, and a new `*` last. A new `*-eu` with another duration is refused, unless `log-*` is named
too, because the order would be a guess.
"""

import re
from collections.abc import Iterable, Mapping, Sequence
from itertools import combinations
from typing import Any, Final

from trilogue.actors.protocol.errors import InvalidSession, InvalidSettings
from trilogue.actors.protocol.globs import covers, may_overlap
from trilogue.actors.protocol.ids import HIDDEN, check_session, plain_text
from trilogue.actors.protocol.retention_policy import RULES_MAX, RetentionPolicy, RetentionRule
from trilogue.cluster.config.quantities import FOREVER, KeepFor, seconds_of, time_text
from trilogue.cluster.terminal import shell_word

NONE: Final = "none"
EVERY_RULE: Final = ""
"""Among the removed patterns, this stands for `--keep none`."""
LAST_MESSAGES_MAX: Final = 10**12
EXAMPLES: Final = "'tokens-*=1h', 'order-*=forever', 'log-*=last:100' or 'log-*=1h+last:100'"

type Keep = str | Sequence[str] | Mapping[str, KeepFor]


def parse_rules(keep: Keep) -> tuple[tuple[RetentionRule, ...], tuple[str, ...]]:
    """Parse {pattern: what} or "PATTERN=WHAT" strings into rules, in order, and removed patterns. Raises `InvalidSettings`."""
    if isinstance(keep, Mapping):
        pairs: list[tuple[Any, Any]] = [*keep.items()]
    else:
        texts = [*keep] if isinstance(keep, list | tuple) else [keep]
        if len(texts) == 1 and _is_none(texts[0]):
            return (), (EVERY_RULE,)
        pairs = [*map(_split, texts)]
    for pattern, _ in pairs:
        _check_pattern(pattern)
    rules = tuple(_rule(pattern, what) for pattern, what in pairs if not _is_none(what))
    removed = tuple(pattern for pattern, what in pairs if _is_none(what))
    if both := [rule.pattern for rule in rules if rule.pattern in removed]:
        raise InvalidSettings(f"--keep both sets and removes {both[0]!r}: give each pattern once")
    if len(rules) > RULES_MAX:
        raise InvalidSettings(f"--keep is given {len(rules)} times: give at most {RULES_MAX} rules, with wider patterns")
    for k, rule in enumerate(rules):
        if earlier := next((one for one in rules[:k] if covers(one.pattern, rule.pattern)), None):
            advice = "give each pattern once" if earlier.pattern == rule.pattern else "put the narrower pattern first"
            raise InvalidSettings(
                f"{options_text([rule])} would never apply, because {options_text([earlier])} comes first and matches the "
                f"same sessions: {advice}"
            )
    return rules, removed


def _is_none(text: object) -> bool:
    return isinstance(text, str) and text.strip().lower() == NONE


def _split(text: object) -> tuple[str, str]:
    if not isinstance(text, str) or "=" not in text:
        raise InvalidSettings(f"--keep {text!r}: write PATTERN=WHAT, as in {EXAMPLES}; or only `--keep {NONE}`")
    pattern, _, what = text.rpartition("=")
    return pattern, what


def _rule(pattern: str, what: KeepFor) -> RetentionRule:
    option = f"--keep {(pattern := plain_text(pattern))!r} ="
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


def changed_rules(
    policy: RetentionPolicy, named: Sequence[RetentionRule] | None, removed: Sequence[str]
) -> tuple[RetentionRule, ...]:
    """Return the rules after a change. `policy` already has the new limits. Raises `InvalidSettings`."""
    if EVERY_RULE in removed:
        _check_removal_of_all(policy)
        return ()
    if named is not None and not named and not removed and policy.rules:
        raise InvalidSettings(f"`keep` names no rule: leave it out to keep {options_text(policy.rules)}, or pass {NONE!r}")
    given = {rule.pattern: rule for rule in named or ()}
    stored = {rule.pattern: rule for rule in policy.rules if rule.pattern not in removed}
    if not given or stored.keys() <= given.keys():
        return (*(given or stored).values(),)
    left = stored | given
    if len(left) > RULES_MAX:
        raise InvalidSettings(
            f"that makes {len(left)} rules, and at most {RULES_MAX} are allowed: remove some with PATTERN={NONE}"
        )
    pairs = [_in_order(one, other, given, stored) for one, other in combinations(left, 2) if may_overlap(one, other)]
    rules: list[RetentionRule] = []
    while left:
        waiting = {later for earlier, later in pairs if earlier in left}
        first = next((pattern for pattern in left if pattern not in waiting), None)
        if first is None or (first in given and any(covers(rule.pattern, first) for rule in rules)):
            raise _unclear_order(policy.rules)
        rules.append(left.pop(first))
    return (*rules,)


def _in_order(one: str, other: str, given: Mapping[str, RetentionRule], stored: Mapping[str, RetentionRule]) -> tuple[str, str]:
    """Return two overlapping patterns, the one that takes precedence first. If only one is stored, it is `one`."""
    for rules in (given, stored):
        if one in rules and other in rules:
            return (one, other) if [*rules].index(one) < [*rules].index(other) else (other, one)
    if covers(one, other):
        return other, one
    if covers(other, one) or given[other][1:] == stored[one][1:]:
        return one, other
    raise _unclear_order([stored[one]])


def _unclear_order(stored: Sequence[RetentionRule]) -> InvalidSettings:
    return InvalidSettings(
        f"some sessions match both a new rule and {options_text(stored)}, and only the first match applies: "
        "give the existing rules too, in the order that you mean"
    )


def _check_removal_of_all(policy: RetentionPolicy) -> None:
    for rule in policy.rules:
        if policy.keep_bytes or (policy.keep_s and (rule.last or not 0 < rule.keep_s <= policy.keep_s)):
            raise InvalidSettings(
                f"without {options_text([rule])}, --keep-for or --keep-bytes could delete messages that it keeps: switch "
                f"those limits off, or remove each rule by name, as with --keep {shell_word(f'{rule.pattern}={NONE}')}"
            )


def check_removed(rules: Sequence[RetentionRule], removed: Sequence[str]) -> None:
    """Raise `InvalidSettings` if a removed pattern has no rule, because the rule that was meant would go on deleting."""
    if unknown := {*removed} - {EVERY_RULE, *(rule.pattern for rule in rules)}:
        known = f"the rules are {options_text(rules)}" if rules else "there are no rules"
        raise InvalidSettings(f"--keep: no rule has the pattern {min(unknown)!r}, so nothing was changed; {known}")


def options_text(rules: Iterable[Sequence[Any]]) -> str:
    texts = (f"{pattern}={_what_text(keep_s, last)}".replace("'", "'\\''") for pattern, keep_s, last in rules)
    return " ".join(f"--keep '{text}'" for text in texts) or f"--keep {NONE}"


def _what_text(keep_s: int, last: int) -> str:
    if not last:
        return time_text(keep_s)
    return f"{time_text(keep_s)}+last:{last}" if keep_s else f"last:{last}"
