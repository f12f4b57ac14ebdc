"""Only the modules of old forms and of migrations speak of earlier releases. All other code knows only the present forms."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

pytestmark = pytest.mark.quick

ROOT = Path(__file__).resolve().parents[2]
FOLDERS = ("root", "actors", "values", "client", "durable", "cluster", "data_tools", "gateway", "cli", "testing")
MENTION = re.compile(r"\b(earlier|older|old|former|previous)[\s#]+releases?\b|(?<![\w.])0\.[1-8]\.0\b(?!\.\d)", re.IGNORECASE)
DECODERS = (
    "data_tools/backups/old_backups.py",
    "actors/migrations/",
    "client/commits/old_commits.py",
    "durable/replay/old_journals.py",
)

REMAINING = {
    "actors/protocol/format/grants.py",
    "actors/protocol/format/handler_sessions.py",
    "actors/protocol/format/marks.py",
    "actors/protocol/format/stored_kinds.py",
    "actors/protocol/ids.py",
    "actors/protocol/provenance.py",
    "actors/protocol/retention_policy.py",
    "actors/release.py",
    "actors/runtime/private_files.py",
    "cli/operations/project_records.py",
    "cli/operations/remembered_apps.py",
    "cluster/control/balance_schedule.py",
    "cluster/directory_owners.py",
    "data_tools/export/history_checks.py",
    "data_tools/export/left_behind.py",
    "data_tools/export/manifest.py",
    "data_tools/export/read_tasks.py",
    "data_tools/export/state_reading.py",
    "data_tools/export/survey.py",
    "cluster/files.py",
    "cluster/health/doctor.py",
    "cluster/health/kinds.py",
    "cluster/health/problems.py",
    "data_tools/importing/arrow_values.py",
    "data_tools/importing/copying.py",
    "data_tools/importing/dating.py",
    "data_tools/importing/handled.py",
    "data_tools/importing/headers.py",
    "data_tools/importing/json_text.py",
    "data_tools/importing/markers.py",
    "data_tools/importing/moving.py",
    "data_tools/importing/rows.py",
    "data_tools/importing/states.py",
    "cluster/metrics/definitions.py",
    "cluster/on_ray/deploys.py",
    "cluster/on_ray/migration.py",
    "cluster/on_ray/node_process.py",
    "cluster/on_ray/ray_start.py",
    "cluster/on_ray/shipping.py",
    "cluster/on_ray/startup.py",
    "cluster/on_ray/workers.py",
    "cluster/running/outside_stores.py",
    "cluster/scaling/autoscaling.py",
    "cluster/scaling/worker_moves.py",
    "cluster/status_types.py",
    "cluster/steps/ray_steps.py",
    "cluster/verify/stopped_system.py",
}
"""Remove files from this list, and add none."""


@pytest.fixture(scope="module")
def mentioning():
    paths = [path for folder in FOLDERS for path in (ROOT / folder).rglob("*.py")]
    return {str(path.relative_to(ROOT)) for path in paths if MENTION.search(path.read_text())}


def test_only_decoders_and_migrations_mention_earlier_releases(mentioning):
    assert sorted(file for file in mentioning - REMAINING if not file.startswith(DECODERS)) == []


def test_each_remaining_file_still_mentions_one(mentioning):
    assert sorted(REMAINING - mentioning) == []
