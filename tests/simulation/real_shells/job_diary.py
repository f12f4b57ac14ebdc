"""What the mock service and the user see in a `JobsRun`, and the checks of that. All times are seconds into the run."""

import math
from collections import defaultdict
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from itertools import pairwise
from typing import NamedTuple

CAP = "cap"
PROBE_S_MAX = 5.0
OVERTAKING_REQUESTS_MAX = 5
LATE_REQUESTS_MAX = 8
"""After a confirmed stop. It is four times the concurrency of the fastest job."""


class Allowance(NamedTuple):
    """The arguments of `App.limit`."""

    rate: int | None = None
    per: float = 1
    concurrency: int | None = None


ALLOWANCES = {
    "requests": Allowance(rate=4),
    "tokens": Allowance(rate=100, per=3),
    "quota": Allowance(rate=2, per=3_600),
    "paced": Allowance(rate=3, per=2),
    **dict.fromkeys(("shared", "brisk", "farm", "browser", "mailer", "spare"), Allowance(concurrency=2)),
    CAP: Allowance(concurrency=3),
}


@dataclass
class ServiceRequest:
    """One request to the mock service, with its cost for each limit that should cover it."""

    job: str
    item: str
    costs: Mapping[str, int]
    worker: str
    began_s: float
    ended_s: float = math.inf
    spans_steps: bool = False


@dataclass
class JobRecord:
    """A job that should make `requests` requests. A *probe* is a small one that nothing may hold up."""

    requests: int
    is_probe: bool
    began_s: float
    stopped_s: float = math.inf
    ended_s: float = math.inf
    error: str = ""


@dataclass
class ServiceDiary:
    """The requests in order of arrival, the jobs by name, and the faults."""

    requests: list[ServiceRequest] = field(default_factory=list)
    jobs: dict[str, JobRecord] = field(default_factory=dict)
    gone: set[str] = field(default_factory=set)  # The workers that were replaced or killed.
    killed: set[str] = field(default_factory=set)
    failovers_s: list[float] = field(default_factory=list)
    recoveries: list[tuple[float, float]] = field(default_factory=list)  # The periods in which the manual allows delays.

    def requests_of(self, job: str) -> list[ServiceRequest]:
        return [one for one in self.requests if one.job == job]

    def anomalies(self) -> list[str]:
        """Return the first anomaly that each check finds."""
        checks = self._rates, self._concurrency, self._repeats, self._stops, self._delays, self._turns, self._results
        return [found for check in (*checks, self._endings) if (found := next(check(), ""))]

    def _is_calm(self, from_s: float, to_s: float) -> bool:
        return not any(began_s <= to_s and from_s <= ended_s for began_s, ended_s in self.recoveries)

    def _uses(self) -> Iterator[tuple[str, ServiceRequest, list[ServiceRequest]]]:
        """Yield each use of a limit: its name, the request, and all its requests up to that one."""
        so_far = defaultdict(list)
        for one in self.requests:
            for name in one.costs:
                so_far[name].append(one)
                yield name, one, so_far[name]

    def _rates(self) -> Iterator[str]:
        for name, last, so_far in self._uses():
            rate, per_s, _ = ALLOWANCES[name]
            counted = [one for one in so_far if one.began_s > last.began_s - per_s]
            spent = sum(one.costs[name] for one in counted if not self._may_be_forgotten(one, last))
            if rate and spent > rate:
                yield f"rate: {name} allows {rate} in {per_s} s, and got {spent} with {last}"

    def _may_be_forgotten(self, earlier: ServiceRequest, later: ServiceRequest) -> bool:
        """Only workers carry the counts across a failover, and those that knew of the request may all be gone."""
        has_failed_over = any(earlier.began_s - 1 < at_s < later.began_s for at_s in self.failovers_s)
        return has_failed_over and earlier.worker in self.gone

    def _concurrency(self) -> Iterator[str]:
        for name, last, so_far in self._uses():
            running = [one.item for one in so_far if one.ended_s > last.began_s]
            if (most := ALLOWANCES[name].concurrency) and len(running) > most:
                yield f"concurrency: {name} allows {most}, and has {running} with {last}"

    def _repeats(self) -> Iterator[str]:
        for first, second in pairwise(sorted(self.requests, key=lambda one: one.item)):
            if first.item == second.item and first.worker not in self.killed:
                yield f"repeated: {first} ran again as {second}"

    def _stops(self) -> Iterator[str]:
        for name, job in self.jobs.items():
            # A job's own worker stops its calls, so a fault can delay that until the job's end.
            from_s = job.stopped_s if self._is_calm(job.stopped_s, job.ended_s) else job.ended_s
            late = [one for one in self.requests_of(name) if one.began_s > from_s]
            if len(late) > LATE_REQUESTS_MAX:
                yield f"not stopped: {name} began {len(late)} requests after {from_s:.3f} s"

    def _delays(self) -> Iterator[str]:
        late = []
        for name, job in self.jobs.items():
            starts_s = job.began_s, *(ended_s + 0.001 for _, ended_s in self.recoveries if ended_s > job.began_s)
            due_s = min(at_s for at_s in starts_s if self._is_calm(at_s, at_s + PROBE_S_MAX)) + PROBE_S_MAX
            if job.is_probe and job.ended_s > due_s:
                late.append(f"{name} from {job.began_s:.3f} s to {job.ended_s:.3f} s")
        if late:
            yield f"held up: {', '.join(late)}"

    def _turns(self) -> Iterator[str]:
        for _, last, so_far in self._uses():
            job = self.jobs[last.job]
            if job.is_probe and CAP not in last.costs and self._is_calm(job.began_s, last.began_s):
                ahead = sum(one.began_s > job.began_s and not self.jobs[one.job].is_probe for one in so_far)
                if ahead > OVERTAKING_REQUESTS_MAX:
                    yield f"no turn: {last.job} waited from {job.began_s:.3f} s for {ahead} requests of a large job"

    def _results(self) -> Iterator[str]:
        for name, job in self.jobs.items():
            served = len({one.item for one in self.requests_of(name)})
            if job.error or (job.ended_s < job.stopped_s == math.inf and served != job.requests):
                yield f"failed: {name} made {served} of {job.requests} requests: {job.error}"

    def _endings(self) -> Iterator[str]:
        for name, job in self.jobs.items():
            if job.ended_s == math.inf:
                yield f"stuck: {name} has made {len(self.requests_of(name))} requests: {job}"
