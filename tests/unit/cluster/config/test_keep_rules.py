"""Retention rules as a setting: what is accepted, stored and shown."""

import contextlib
import json
import shlex
from datetime import timedelta
from fnmatch import fnmatchcase
from pathlib import Path
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from trilogue.client import DirectoryUnusable, InvalidSettings, RetentionPolicy
from trilogue.cluster.config.keep_rules import changed_rules, parse_rules
from trilogue.cluster.config.settings import open_data, option_text, settings_of
from trilogue.cluster.files import ClusterRecord, read_record, write_record
from trilogue.cluster.running.status import describe_policy

TYPED = ["tokens-*=1h", "chat-*=1y", "order-*=forever", "log-*=last:100", "it's-*= LAST 5 + 90m"]
RULES = ("tokens-*", 3600, 0), ("chat-*", 365 * 86_400, 0), ("order-*", 0, 0), ("log-*", 0, 100), ("it's-*", 5400, 5)


def started(data: Path, **options: Any) -> ClusterRecord:
    record, _ = open_data(settings_of(data=data, **options))
    write_record(data, record)
    return record


def test_rules_are_parsed_and_printed_so_that_they_can_be_typed_again() -> None:
    assert settings_of(keep=TYPED).keep_rules == RULES
    assert settings_of(keep=shlex.split(option_text("keep_rules", RULES))[1::2]).keep_rules == RULES
    assert settings_of(keep={"tokens-*": timedelta(hours=1), "chat-*": "365d"}).keep_rules == RULES[:2]


@pytest.mark.parametrize(
    ("keep", "cause"),
    [
        ("1h", "write PATTERN=WHAT"),
        (["none", "a=1h"], "only `--keep none`"),
        (7, "write PATTERN=WHAT"),
        ("=1h", "same limits as a session's name"),
        ({"a": 30}, "the unit is missing"),
        (["a=1h", "a=none"], "both sets and removes"),
        ("a=", "write a duration"),
        ("a=100", "a duration with its unit, forever or last:N"),
        ("a=3 months", "months differ in length"),
        ("a=last:0", "whole number from 1"),
        ("a=last:1.5", "whole number from 1"),
        ("a=forever+last:3", "either that or last:N"),
        ("a=1h,b=2h", "its own --keep"),
        ("a =1h", "remove the spaces"),
        ("$trilogue/*=1h", "internal sessions"),
        (["a*=1h", "a*=2h"], "give each pattern once"),
        (["chat-*=1h", "chat-vip-?=forever"], "put the narrower pattern first"),
        (["*=1h", "order-[0-9]*=forever"], "would never apply"),
        ([f"s{k}=1h" for k in range(33)], "at most 32 rules"),
    ],
)
def test_an_invalid_rule_is_refused_with_its_cause(keep: Any, cause: str) -> None:
    with pytest.raises(InvalidSettings, match=cause):
        settings_of(keep=keep)


def test_rules_persist_across_restarts(tmp_path: Path) -> None:
    """They are stored so that an earlier release finds no retention limit to apply."""
    record = started(tmp_path, keep=TYPED, keep_for="30d", keep_bytes="1GiB")
    assert started(tmp_path).retention == record.retention == (RULES, 30 * 86_400, 1 << 30)
    stored = json.loads((tmp_path / "cluster.json").read_text())
    assert (stored["keep_s"], stored["keep_bytes"]) == (0, 0)
    assert started(tmp_path, keep="none", keep_for="forever", keep_bytes="all").retention == ((), 0, 0)
    stored["keep_rules"]["rules"][0][1] = "1h"
    (tmp_path / "cluster.json").write_text(json.dumps(stored))
    with pytest.raises(DirectoryUnusable, match="damaged"):
        read_record(tmp_path)


def in_force(record: ClusterRecord) -> str:
    return " ".join(shlex.split(option_text("keep_rules", record.keep_rules))[1::2])


@pytest.mark.parametrize(
    ("before", "named", "after"),
    [
        ("bill-*=365d", "typing-*=1h", "bill-*=365d typing-*=1h"),
        ("a-1*=1h a-*=2h b=3h", "a-*=forever", "a-1*=1h a-*=forever b=3h"),
        ("a-*=1h *=1d", "a-vip-*=forever", "a-vip-*=forever a-*=1h *=1d"),
        ("a-1*=1h *=1d", "a-*=2h", "a-1*=1h a-*=2h *=1d"),
        ("bill-*=365d", "*=1h", "bill-*=365d *=1h"),
        ("a-*=1h *-vip=forever b=1h", "*-vip=forever a-*=1h", "*-vip=forever a-*=1h b=1h"),
        ("a=1h b=2h", "a=none c=3h", "b=2h c=3h"),
        ("a=1h", "a=None", "none"),
    ],
)
def test_only_the_named_rules_change_and_a_restart_changes_nothing_more(tmp_path: Path, before, named, after) -> None:
    started(tmp_path, keep=before.split(), keep_for="1s")
    assert [in_force(started(tmp_path, keep=named.split())) for _ in range(2)] == [after, after]


@pytest.mark.parametrize(
    ("before", "keep", "cause"),
    [
        ("chat-*=1h", "*-vip=forever", "in the order that you mean"),
        ("bill-*=1y", "*-2030=1h", "in the order that you mean"),
        ("a*=1h *b=2h c*=3h *d=4h", ["*d=4h", "a*=1h"], "in the order that you mean"),
        ("bill-*=1y", "none", "remove each rule by name"),
        ("log=last:5", "none", "remove each rule by name"),
        ("a=1h", {}, "names no rule"),
        ("a=1h", [f"s{k}=1h" for k in range(32)], "at most 32"),
    ],
)
def test_a_change_that_could_delete_the_wrong_messages_is_refused(tmp_path: Path, before, keep, cause) -> None:
    record = started(tmp_path, keep=before.split(), keep_for="30d")
    with pytest.raises(InvalidSettings, match=cause):
        started(tmp_path, keep=keep)
    assert read_record(tmp_path) == record


PATTERNS = ["a*", "ab*", "*b", "*c", "abc", "b*", "*"]
CHANGES = st.dictionaries(st.sampled_from(PATTERNS), st.sampled_from(["1h", "2h", "forever", "none"]), min_size=1, max_size=3)


@given(st.lists(CHANGES, max_size=6))
def test_a_session_that_no_named_pattern_matches_keeps_its_rule(changes: list[dict[str, str]]) -> None:
    policy = RetentionPolicy()
    for change in changes:
        with contextlib.suppress(InvalidSettings):
            before, policy = policy, RetentionPolicy(changed_rules(policy, *parse_rules(change)))
            for name in ("a", "ab", "abc", "abb", "ac", "b", "bc", "c", "x"):
                old = before.rule_for(name)
                assert policy.rule_for(name) == old or any(fnmatchcase(name, pattern) for pattern in change)
            assert {one for one in before.rules if one.pattern not in change} <= {*policy.rules}


def test_a_rule_that_an_earlier_release_was_about_to_end_stays(tmp_path: Path) -> None:
    started(tmp_path, keep=["typing=1h", "bill=1y"], keep_for="1d")
    stored = json.loads((tmp_path / "cluster.json").read_text())
    stored["keep_rules"]["grace"] = [[["typing", 3600, 0]], [[["bill", 365 * 86_400, 0], 1, []]]]
    (tmp_path / "cluster.json").write_text(json.dumps(stored))
    assert in_force(started(tmp_path, keep="typing=1h")) == "typing=1h bill=365d"


def test_status_describes_each_rule() -> None:
    assert describe_policy(RetentionPolicy(settings_of(keep=TYPED[2:]).keep_rules, 86_400)) == [
        "order-*: keeps everything",
        "log-*: keeps the last 100 messages of each session",
        "it's-*: deletes messages older than 90m, except the last 5 messages of that age",
        "other sessions: deletes messages older than 1d",
    ]
