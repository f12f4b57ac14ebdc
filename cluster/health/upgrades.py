"""Finds the processes that a rolling upgrade has not reached yet."""

from collections.abc import Iterator, Mapping

from trilogue.cluster.health import kinds
from trilogue.cluster.health.kinds import HealthProblem
from trilogue.cluster.running.status import session_actors_in
from trilogue.cluster.status_types import AnyActorStatus


def upgrade_problems(actors: Mapping[str, AnyActorStatus]) -> Iterator[HealthProblem]:
    """Compare the wire versions of all actors and workers with the newest one among the actors."""
    newest = max((one["version"] for one in actors.values()), default=0)
    if old := [name for name, one in actors.items() if one["version"] < newest]:
        yield kinds.UPGRADE_UNFINISHED.problem(f"an earlier release still runs {', '.join(old)}")
    lowest: dict[str, int] = {}
    for writer in session_actors_in(actors).values():
        for group, version in writer["worker_versions"].items():
            # A worker speaks at most its writer's version, so only a lower one is its own.
            if writer["workers"].get(group) and version < writer["version"]:
                lowest[group] = min(version, lowest.get(group, version))
    for group, version in sorted(lowest.items()):
        sentence = f"workers of {group} run an earlier release (wire version {version}, not {newest})"
        yield kinds.WORKERS_OUTDATED.problem(sentence, subject=group)
