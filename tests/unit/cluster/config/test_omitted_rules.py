"""A retention rule that a new list omits lasts another day, if messages depend on it."""

from __future__ import annotations

import copy
import json
from pathlib import Path
from typing import Any

import pytest
from hypothesis import assume, given
from hypothesis import strategies as st

from trilogue.client import DirectoryUnusable, InvalidSettings, RetentionPolicy
from trilogue.cluster.config import settings
from trilogue.cluster.config.keep_rules import parse_rules
from trilogue.cluster.config.omitted_rules import with_rules, without_expired
from trilogue.cluster.files import ClusterRecord, read_record, write_record

DAY_S = 86_400
NEW = ClusterRecord("c", 7, 1, 2, 2, "now", 2, 2, 1)


@pytest.fixture
def start(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Any:
    def started(at_s: int = 0, **options: Any) -> ClusterRecord:
        monkeypatch.setattr(settings, "wall_us", lambda: at_s * 1_000_000)
        record, _ = settings.open_data(settings.settings_of(data=tmp_path, **options))
        write_record(tmp_path, record)
        assert read_record(tmp_path) == copy.deepcopy(record) == record
        return record

    return started


def rules(text: str) -> Any:
    return parse_rules(text.split())


@pytest.mark.parametrize(
    ("before", "asked", "limits", "in_force"),
    [
        ("bill-*=1y", "typing-*=1h", {"keep_for": "30d"}, "typing-*=1h bill-*=1y"),
        ("bill-*=1y", "none", {"keep_bytes": "1GB"}, "bill-*=1y"),
        ("bill-*=1y", "*=1h", {}, "bill-*=1y *=1h"),
        ("bill-*=1y", "*=last:5", {}, "bill-*=1y+last:5 *=last:5"),
        ("log-*=last:5", "none", {"keep_for": "30d"}, "log-*=30d+last:5"),
        ("log-*=1h", "none", {"keep_for": "30d", "keep_bytes": "1GB"}, "log-*=30d"),
        ("bill-*=1y", "bill-tmp-*=1h", {"keep_for": "1d"}, "bill-tmp-*=1h bill-*=1y"),
        ("bill-*=1y", "*-vip=forever *=1h", {}, "*-vip=forever bill-*=1y *=1h"),
        ("*-vip=1y chat-*=1h", "chat-*=1h *-vip=1y", {"keep_for": "1d"}, "*-vip=1y chat-*=1h"),
        ("*-vip=forever chat-*=1h", "chat-*=1h *-vip=forever", {}, "*-vip=forever chat-*=1h"),
    ],
)
@pytest.mark.guarantee("G18")
def test_an_omitted_rule_lasts_a_day(start: Any, before: str, asked: str, limits: dict[str, str], in_force: str) -> None:
    """Neither a restart nor the same list again changes when it ends."""
    start(keep=before.split())
    assert start(100, keep=asked.split(), **limits).keep_rules == rules(in_force)
    assert start(200).keep_rules == start(DAY_S + 99, keep=asked.split()).keep_rules == rules(in_force)
    ended = start(DAY_S + 100)
    assert (ended.keep_rules, ended.keep_grace) == (rules(asked), None)


@pytest.mark.parametrize(
    ("before", "asked", "limits"),
    [
        ("bill-*=1y", "typing-*=1h", {}),
        ("bill-*=1y", "none", {"keep_for": "2y"}),
        ("bill-*=1y", "b*=2y", {"keep_bytes": "1GB"}),
        ("bill-*=1y", "bill-*=1h", {"keep_for": "1d"}),
        ("bill-*=1y", "bill-tmp-*=1h *-tmp=1h bill-*=1y", {"keep_for": "1d"}),
        ("a-*=1y b-*=1h", "b-*=1h a-*=1y", {"keep_for": "1d"}),
        ("bill-*=1y order-*=forever", "none", {"keep_for": "1d", "confirm_keep": True}),
    ],
)
def test_a_harmless_or_deliberate_change_applies_at_once(start: Any, before: str, asked: str, limits: dict[str, Any]) -> None:
    start(keep=before.split())
    record = start(keep=asked.split(), **limits)
    assert (record.keep_rules, record.keep_grace) == (rules(asked), None)


@pytest.mark.parametrize(
    ("options", "in_force"),
    [({"confirm_keep": True}, "b=1h"), ({"keep": ["a=2h", "b=1h"]}, "a=2h b=1h"), ({"keep_for": "forever"}, "b=1h")],
)
def test_the_day_ends_once_the_user_decides(start: Any, options: dict[str, Any], in_force: str) -> None:
    start(keep="a=1y", keep_for="1h")
    start(keep="b=1h")
    record = start(**options)
    assert (record.keep_rules, record.keep_grace) == (rules(in_force), None)


def test_each_omitted_rule_has_its_own_day(start: Any) -> None:
    start(keep=["a=1y", "b=1y"], keep_for="1h")
    start(0, keep="b=1y")
    start(100, keep="none", keep_for="1s")
    assert [start(at_s).keep_rules for at_s in (DAY_S - 1, DAY_S, DAY_S + 100)] == [rules("a=1y b=1y"), rules("b=1y"), ()]


def test_nothing_is_deleted_while_the_omitted_and_the_new_rules_are_too_many_together(start: Any) -> None:
    first, second = ([f"{name}{k}=1y" for k in range(32)] for name in "ab")
    start(keep=first, keep_for="1h")
    assert start(keep=second).keep_rules == rules("*=forever")
    assert start(DAY_S).keep_rules == parse_rules(second)
    for name in "cdef":
        start(DAY_S, keep=[f"{name}{k}=1y" for k in range(32)])
    with pytest.raises(InvalidSettings, match="add --confirm-keep"):
        start(DAY_S, keep="none")


def test_an_earlier_release_finds_the_omitted_rule_among_the_stored_rules(start: Any, tmp_path: Path) -> None:
    """If that release rewrites the file without the grace period, the rule stays."""
    start(keep="a=1d", keep_for="1h")
    start(keep="b=1h")
    file = tmp_path / "cluster.json"
    stored = json.loads(file.read_text())
    assert stored["keep_rules"]["rules"] == [["b", 3600, 0], ["a", DAY_S, 0]]
    stored["keep_rules"]["grace"][1][0][1] = "tomorrow"
    file.write_text(json.dumps(stored))
    with pytest.raises(DirectoryUnusable, match="damaged"):
        read_record(tmp_path)
    del stored["keep_rules"]["grace"]
    file.write_text(json.dumps(stored))
    assert start(2 * DAY_S).keep_rules == rules("b=1h a=1d")


NAMES = ["a", "ab", "ax", "abx", "b", "bx", "c"]
PATTERNS = ["ab*", "a*x", "a*", "*x", "b*", "*"]
LISTS = st.lists(
    st.tuples(st.sampled_from(PATTERNS), st.sampled_from(["1h", "1d", "last:2", "1h+last:5", "1y"])),
    unique_by=lambda rule: rule[0],
    max_size=4,
)


def keeps(policy: RetentionPolicy, name: str, age_s: int, from_end: int) -> bool:
    rule = policy.rule_for(name)
    keep_s, last = (policy.keep_s, 0) if rule is None else (rule.keep_s, rule.last)
    return not (keep_s or last) or age_s < keep_s or from_end < last


@given(st.lists(LISTS, min_size=2, max_size=4), st.sampled_from([0, 60, 2 * DAY_S]))
@pytest.mark.guarantee("G18")
def test_for_a_day_a_message_is_deleted_only_if_the_new_list_allows_it_and_no_omitted_rule_keeps_it(
    lists: list[list[tuple[str, str]]], keep_s: int
) -> None:
    record = NEW._replace(keep_s=keep_s)
    for now_s, pairs in enumerate(lists):
        try:
            asked = record.retention._replace(rules=parse_rules(dict(pairs)))
        except InvalidSettings:
            assume(False)
        before = record.retention._replace(rules=record.asked_rules)
        record = with_rules(record, asked.rules, now_s)
        assert without_expired(record, now_s) == record
        for name in NAMES:
            was, now = before.rule_for(name), asked.rule_for(name)
            is_unnamed = now is None or now.pattern == "*"
            is_omitted = was is not None and was.pattern not in dict(pairs) and is_unnamed
            for message in ((name, age_s, from_end) for age_s in (0, 7_200, 3 * DAY_S, 10**9) for from_end in (0, 3, 9)):
                if keeps(asked, *message) or (is_omitted and keeps(before, *message)):
                    assert keeps(record.retention, *message)
    assert without_expired(record, DAY_S + len(lists)).retention == asked
