"""Keeps a retention rule in force for another day if a new list omits it by a possible mistake. Pure. Rules:

1. A rule is *omitted* if the new list lacks its pattern, or has moved another rule ahead of it. It matters only if its sessions
   could then lose messages that the rule keeps.
2. These changes are deliberate, and apply at once: a new value for a pattern, a new rule for a part of an omitted rule's
   sessions, a new rule ahead of a rule that is still listed, and a change of `--keep-for` or `--keep-bytes`.
3. An omitted rule lasts for `GRACE_S`, or until the user confirms. Restarts and later changes neither shorten nor extend that
   time, but a list that keeps its messages again ends it.
4. Meanwhile, the rules in force are the new list with the omitted rules inserted. So SessionActors, and Supervisors of earlier
   releases, need not know about grace periods. An inserted rule keeps at least as much as the rules that it precedes.
5. If that makes more than `RULES_MAX` rules, nothing is deleted meanwhile.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Final

from trilogue.actors.protocol.errors import InvalidSettings
from trilogue.actors.protocol.pattern_relations import covers, may_overlap
from trilogue.actors.protocol.retention_policy import RULES_MAX, GracePeriod, OmittedRule, RetentionPolicy, RetentionRule
from trilogue.cluster.config.keep_rules import check_change
from trilogue.cluster.files import ClusterRecord

GRACE_S: Final = 86_400
OMITTED_RULES_MAX: Final = 4 * RULES_MAX

Rules = tuple[RetentionRule, ...]


def with_rules(record: ClusterRecord, asked: Rules | None, now_s: int, *, is_confirmed: bool = False) -> ClusterRecord:
    """Return the record with the rules `asked`, or with the user's last rules if that is None.

    The record must already have the new `keep_s` and `keep_bytes`. `now_s` is the Unix time. Raises `InvalidSettings`.
    """
    before = record.asked_rules
    asked = before if asked is None else asked
    if is_confirmed:
        return _with_omitted(record, asked, ())
    check_change(before, record.retention._replace(rules=asked))
    earlier = record.keep_grace.omitted if record.keep_grace is not None else ()
    record = _with_omitted(record, asked, [*earlier, *_as_omitted(before, asked, now_s + GRACE_S)])
    if record.keep_grace is not None and len(record.keep_grace.omitted) > OMITTED_RULES_MAX:
        raise InvalidSettings(f"more than {OMITTED_RULES_MAX} --keep rules were omitted within a day: add --confirm-keep")
    return record


def without_expired(record: ClusterRecord, now_s: int) -> ClusterRecord:
    """Return the record without the omitted rules whose time is up at the Unix time `now_s`."""
    if record.keep_grace is None:
        return record
    return _with_omitted(record, record.asked_rules, [one for one in record.keep_grace.omitted if now_s < one.until_s])


def _as_omitted(before: Rules, asked: Rules, until_s: int) -> Iterator[OmittedRule]:
    """Yield each earlier rule as an `OmittedRule`, with the patterns that may take precedence over it (rule 2)."""
    listed = {rule.pattern: rule for rule in asked}
    patterns = [rule.pattern for rule in before]
    new = [pattern for pattern in listed if pattern not in patterns]
    for at, rule in enumerate(before):
        ahead = (*patterns[:at], *(new if rule.pattern in listed else ()))
        yield OmittedRule(listed.get(rule.pattern, rule), until_s, ahead)


def _with_omitted(record: ClusterRecord, asked: Rules, candidates: Sequence[OmittedRule]) -> ClusterRecord:
    policy = record.retention._replace(rules=asked)
    positions = {one: at for one in candidates if (at := _first_threat(policy, one)) is not None}
    rules = asked
    for one in sorted(positions, key=positions.__getitem__)[::-1]:  # From the end, so that the positions stay valid.
        earlier, later = rules[: positions[one]], rules[positions[one] :]
        inserted = _at_least(one.rule, policy._replace(rules=later))
        rules = (*earlier, inserted, *(rule for rule in later if not covers(inserted.pattern, rule.pattern)))
    if len(rules) > RULES_MAX:
        rules = (RetentionRule("*"),)
    return record._replace(keep_rules=rules, keep_grace=GracePeriod(asked, (*positions,)) if positions else None)


def _first_threat(policy: RetentionPolicy, omitted: OmittedRule) -> int | None:
    """Return the position of the first rule that could delete messages which the omitted rule keeps, or None if there is none.

    The position after the last rule stands for `keep_s` and `keep_bytes`.
    """
    kept = omitted.rule
    for at, rule in enumerate(policy.rules):
        if rule.pattern == kept.pattern:
            return None
        is_deliberate = covers(kept.pattern, rule.pattern) or any(covers(one, rule.pattern) for one in omitted.ahead)
        if not is_deliberate and may_overlap(rule.pattern, kept.pattern) and _longest(kept, rule) != rule:
            return at
        if covers(rule.pattern, kept.pattern):
            return None
    others = RetentionRule("*", policy.keep_s)
    return len(policy.rules) if policy.keep_bytes or _longest(kept, others) != others else None


def _at_least(rule: RetentionRule, policy: RetentionPolicy) -> RetentionRule:
    """Return the rule, lengthened so that it keeps whatever `policy` keeps of its sessions. A size limit promises nothing."""
    for other in policy.rules:
        if may_overlap(other.pattern, rule.pattern):
            rule = _longest(other, rule)
        if covers(other.pattern, rule.pattern):
            return rule
    return rule if policy.keep_bytes and not policy.keep_s else _longest(RetentionRule("*", policy.keep_s), rule)


def _longest(other: RetentionRule, rule: RetentionRule) -> RetentionRule:
    """Return a rule with the pattern of `rule` that keeps every message that either rule keeps."""
    if other.is_forever or rule.is_forever:
        return RetentionRule(rule.pattern)
    return RetentionRule(rule.pattern, max(other.keep_s, rule.keep_s), max(other.last, rule.last))
