"""Finds what will go wrong at a known time unless an operator acts, in a system's status. Pure."""

import time
from collections.abc import Iterator, Mapping
from typing import Final

from trilogue.cluster.config.placement import machine_of
from trilogue.cluster.health import kinds
from trilogue.cluster.health.kinds import BACKUP_AGE_HOURS_MAX, FREE_SHARE_MIN, HealthProblem
from trilogue.cluster.running.status import stores_in
from trilogue.cluster.status_types import AnyActorStatus, SystemStatus
from trilogue.cluster.terminal import duration, size

CREDENTIALS_NAMED_MAX: Final = 5
_CREDENTIALS: Final = {
    "certificate": (kinds.CERTIFICATE_EXPIRING, "the system's certificate on {}", ""),
    "authority": (
        kinds.CERTIFICATE_EXPIRING,
        "the authority of the certificate on {}",
        "issue all certificates from a new one (`trilogue certs NEW_DIR`), and trust both until all are replaced",
    ),
    "client certificate": (
        kinds.CERTIFICATE_EXPIRING,
        "the certificate of the client {}",
        "renew it (`trilogue certs DIR --client NAME`), and copy it to that client",
    ),
    "token": (kinds.TOKEN_EXPIRING, "the token of {}", ""),
}


def deadline_problems(found: SystemStatus) -> Iterator[HealthProblem]:
    """Yield the problems of space, backups and credentials."""
    for name, store in stores_in(found["actors"]).items():
        free_bytes, total_bytes = store["disk_bytes_free"], store["disk_bytes"]
        if free_bytes is not None and total_bytes and free_bytes < FREE_SHARE_MIN * total_bytes:
            where = f"the Redis memory of {name}" if store["url"] else f"the disk of {name}"
            sentence = f"only {size(free_bytes)} of {size(total_bytes)} are free in {where}"
            yield kinds.DISK_ALMOST_FULL.problem(sentence, subject=name)
    if (backup := found.get("last_backup")) and backup["age_s"] > 3600 * BACKUP_AGE_HOURS_MAX:
        yield kinds.BACKUP_OLD.problem(f"the last backup is {duration(backup['age_s'])} old")
    yield from _of_credentials(found["actors"])


def _of_credentials(actors: Mapping[str, AnyActorStatus]) -> Iterator[HealthProblem]:
    for what, (kind, subject, remedy) in _CREDENTIALS.items():
        ends_s: dict[str, int] = {}
        for actor in actors.values():
            for one in actor.get("expiring", ()):
                if one["what"] == what:
                    name = one["name"] or machine_of(actor["address"])
                    ends_s[name] = min(one["end_s"], ends_s.get(name, one["end_s"]))
        for name, end_s in sorted(ends_s.items(), key=lambda item: item[1])[:CREDENTIALS_NAMED_MAX]:
            yield kind.problem(f"{subject.format(name)} is valid until {utc_minute(end_s)}", remedy)


def utc_minute(unix_s: float) -> str:
    """Format a deadline."""
    return time.strftime("%Y-%m-%d %H:%M UTC", time.gmtime(unix_s))
