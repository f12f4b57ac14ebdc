"""Only the decoders of old forms and the modules of the rolling upgrade speak of earlier releases."""

import re
from pathlib import Path

import pytest

pytestmark = pytest.mark.quick

ROOT = Path(__file__).resolve().parents[2]
FOLDERS = (
    "root",
    "wire",
    "actors",
    "values",
    "commits",
    "client",
    "durable",
    "cluster",
    "data_tools",
    "gateway",
    "cli",
    "testing",
)
MENTION = re.compile(r"\b(earlier|older|old|former|previous)[\s#]+releases?\b|(?<![\w.])0\.[1-8]\.0\b(?!\.\d)", re.IGNORECASE)
DECODERS = (
    "actors/migrations/",
    "commits/old_commits.py",
    "cluster/on_ray/migration.py",
    "data_tools/backups/old_backups.py",
    "data_tools/export/formats.py",
    "data_tools/importing/old_exports.py",
    "data_tools/importing/old_json.py",
    "durable/replay/old_journals.py",
    "durable/workers/rules/old_imports.py",
)
"""Each knows the old forms of one kind of stored data."""
ROLLING_UPGRADE = ("actors/release.py", "cluster/health/kinds.py", "cluster/health/problems.py")
"""The number of this release, and the problems of an unfinished upgrade."""


def test_only_decoders_and_the_rolling_upgrade_mention_earlier_releases():
    paths = (path for folder in FOLDERS for path in (ROOT / folder).rglob("*.py"))
    mentioning = (str(path.relative_to(ROOT)) for path in paths if MENTION.search(path.read_text()))
    assert sorted(file for file in mentioning if not file.startswith(DECODERS + ROLLING_UPGRADE)) == []
