"""How the exports of earlier releases move. Releases up to 0.8.0 write no `export_id`, and describe no `Round`.

Such an export cannot say whether its source is closed. It counts as the last round, and the id of its run identifies it. It has
neither idempotency keys nor retention rules, and may lack the first messages of a session. It may also lack the states, so its
messages get the ids of imported ones, from which workers see that a call has run.
"""

from collections.abc import Iterator

from trilogue.data_tools.export.manifest import ExportManifest


def is_whole(manifest: ExportManifest) -> bool:
    return bool(manifest.export_id)


def identity_of(manifest: ExportManifest) -> str:
    """Return the id by which the target of a move recognizes the export."""
    return manifest.export_id or manifest.run_id


def warnings_about(manifest: ExportManifest, *, is_finishing: bool) -> Iterator[str]:
    """Say what a move of this export lacks."""
    if manifest.states is None and manifest.survey and manifest.survey.left_behind.get("states"):
        yield "the export has no states of actors and handlers, because an earlier release wrote it: export again to move them"
    if is_finishing and not is_whole(manifest):
        yield (
            "an earlier release has written this export, so it counts as the last round of a move, and this system opens: keep "
            "the old one stopped. The export has neither idempotency keys nor retention rules"
        )
