"""Retention rules as a setting: what is accepted, stored and shown."""

from __future__ import annotations

import json
import shlex
from datetime import timedelta
from pathlib import Path
from typing import Any

import pytest

from trilogue.client import DirectoryUnusable, InvalidSettings, RetentionPolicy
from trilogue.cluster.config.descriptions import describe_policy
from trilogue.cluster.config.settings import open_data, option_text, settings_of
from trilogue.cluster.files import ClusterRecord, read_record, write_record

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
    assert [settings_of(keep=one).keep_rules for one in ("none", ["none"], {}, None)] == [(), (), (), None]


@pytest.mark.parametrize(
    ("keep", "cause"),
    [
        ("1h", "write PATTERN=WHAT"),
        (["none", "a=1h"], "only `--keep none`"),
        (7, "write PATTERN=WHAT"),
        ("=1h", "same limits as a session's name"),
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


def test_omitting_a_keep_forever_rule_from_new_rules_is_refused(tmp_path: Path) -> None:
    started(tmp_path, keep="order-*=forever")
    for options in ({"keep": "none", "keep_for": "1h"}, {"keep": "a=1h", "keep_bytes": "1GB"}, {"keep": "*=last:5"}):
        with pytest.raises(InvalidSettings, match=r"without --keep 'order-\*=forever'"):
            started(tmp_path, **options)
    assert started(tmp_path, keep=["tokens-*=1h", "o*=forever"], keep_for="1h").keep_rules[1] == ("o*", 0, 0)
    assert started(tmp_path, keep="o*=1h").keep_rules == (("o*", 3600, 0),)


def test_status_describes_each_rule() -> None:
    assert describe_policy(RetentionPolicy(settings_of(keep=TYPED[2:]).keep_rules, 86_400)) == [
        "order-*: keeps everything",
        "log-*: keeps the last 100 messages of each session",
        "it's-*: deletes messages older than 90m, except the last 5 messages of that age",
        "other sessions: deletes messages older than 1d",
    ]
