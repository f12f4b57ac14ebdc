"""Makes a step the owner of the Ray tasks and actor calls that it starts. Rules:

1. A step owns what its own code submits, in its thread or in its tasks. It does not own a reference that it was given, or what
   Ray's libraries and trilogue submit for their own purposes.
2. If the step is cancelled, so is its unfinished work, and its thread can start no further task. What may be a clean-up runs:
   a later actor call, and a task that is submitted while an exception is handled.
3. If the step raises a `TimeoutError`, its unfinished work is cancelled too. So is the work behind the references that it has
   returned, if one of them fails.
4. Ray cannot interrupt a task that blocks outside of Python, so it is killed after `GRACE_S`. An actor is never killed.

Ray has no hook for submissions, and a reference does not tell who has created it. So the two methods through which all
submissions pass are wrapped. Nothing happens in a process that has not imported Ray. Those methods are private. If a release of
Ray lacks one, or calls it in an unknown way, the steps do not own that kind of work, and a warning is logged.
"""

from __future__ import annotations

import asyncio
import functools
import logging
import sys
import threading
import time
from collections.abc import Awaitable, Callable, Iterable
from concurrent.futures import Future
from contextlib import suppress
from contextvars import Context, ContextVar
from dataclasses import dataclass, field
from types import FrameType
from typing import Any, Final

from trilogue.actors.protocol.errors import UsageError
from trilogue.durable.replay.step_runs import StepRun

GRACE_S: Final = 10.0
WATCH_S_MAX: Final = 600.0
POLL_S: Final = 0.05
_OTHER_OWNERS: Final = ("ray.", "trilogue.client.", "trilogue.cluster.")
_SUBMITTING_MODULES: Final = ("ray.remote_function", "ray.actor")
_INNER_MODULES: Final = ("ray._", "ray.util.tracing.")  # Unlike Ray's libraries, these would only pass a submission on.
logger = logging.getLogger(__name__)
_owner: Final = ContextVar["_StepOnRay | None"]("owner_of_ray_work", default=None)


def own_ray_work(run: StepRun, work: Awaitable[Any]) -> Awaitable[Any]:
    """Apply the rules to a step's work, which has context variables of its own. This is a `StepWrapper`."""
    return _StepOnRay(run).result_of(work) if sys.modules.get("ray") else work


@dataclass(slots=True, eq=False)
class _Submission:
    reference: Any
    is_task: bool
    is_clean_up: bool
    handles_error: bool
    watched_since_s: float = 0.0
    ended: Future[None] = field(init=False)


class _StepOnRay:
    """The Ray work of one run of a step."""

    def __init__(self, run: StepRun) -> None:
        self._run = run
        self._task = asyncio.current_task()  # None once the step has ended.
        self._cancellations = 0 if self._task is None else self._task.cancelling()
        self._loop_thread = threading.get_ident()
        self._was_cancelled = False
        self._lock = threading.Lock()
        self._submissions: list[_Submission] = []
        self._prune_at = 1

    @property
    def _is_cancelled(self) -> bool:
        return self._was_cancelled or ((task := self._task) is not None and task.cancelling() > self._cancellations)

    @property
    def _is_in_abandoned_thread(self) -> bool:
        return self._was_cancelled and threading.get_ident() != self._loop_thread

    async def result_of(self, work: Awaitable[Any]) -> Any:
        """Await the step's work, and then the references that it has returned."""
        ray, unwanted = _hooked_ray(), list[Any]()
        _owner.set(self)
        try:
            result = await work
            if isinstance(result, (ray.ObjectRefGenerator, getattr(ray, "DynamicObjectRefGenerator", ()))):
                unwanted = [result.completed()] if isinstance(result, ray.ObjectRefGenerator) else []
                advice = "return a list from the task, or make the step an async function: `[await one async for one in …]`"
                raise UsageError(f"step {self._run.name!r} is a Ray generator, but a step has one result: {advice}")
            if isinstance(result, ray.ObjectRef):  # An async function has returned it.
                return await result
            if type(result) in (list, tuple) and result and all(isinstance(one, ray.ObjectRef) for one in result):
                unwanted = [*result]
                result = type(result)(await asyncio.gather(*(asyncio.wrap_future(one.future()) for one in result)))
                unwanted = []
            return result
        except TimeoutError:
            unwanted += [one.reference for one in self._submissions if not one.handles_error]
            raise
        finally:
            self._end({*unwanted})

    def _end(self, unwanted: set[Any]) -> None:
        with self._lock:
            self._was_cancelled = self._is_cancelled
            self._task = None
            submissions, self._submissions = self._submissions, []
        # The newest come first, so that none of them begins in the place of a cancelled one.
        self._abandon(one for one in reversed(submissions) if self._was_cancelled or one.reference in unwanted)

    def submit(self, submit: Callable[[], Any], *, is_task: bool) -> Any:
        """Submit work for the step. Any thread may call this."""
        ray, handles_error = _hooked_ray(), sys.exception() is not None
        is_clean_up = self._is_cancelled and (handles_error or not is_task)
        if self._is_in_abandoned_thread and not is_clean_up:
            raise asyncio.CancelledError  # A loop that retries after any `Exception` must end too.
        result = submit()
        first = result[0] if isinstance(result, list) and result else result
        reference = first.completed() if isinstance(first, ray.ObjectRefGenerator) else first
        if isinstance(reference, ray.ObjectRef):
            self._add(_Submission(reference, is_task, is_clean_up, handles_error))
        return result

    def _add(self, submission: _Submission) -> None:
        with self._lock:
            if self._task is not None:
                if len(self._submissions) >= self._prune_at:  # A reference keeps its result in Ray's object store.
                    self._submissions = _unfinished(self._submissions)
                    self._prune_at = 2 * len(self._submissions) + 1
                self._submissions.append(submission)
                return
        if self._is_in_abandoned_thread:
            self._abandon([submission])

    def _abandon(self, submissions: Iterable[_Submission]) -> None:
        for one in submissions:
            _cancel(one, force=False)
            self._run.add_leftover(_watcher.watch(one))


@functools.cache
def _hooked_ray() -> Any:
    """Return the module `ray`, whose submissions are reported to their steps from now on."""
    import ray

    for module, name, is_task in ("remote_function", "RemoteFunction", True), ("actor", "ActorMethod", False):
        try:
            cls = getattr(getattr(ray, module), name)
            cls._remote = _reporting(cls._remote, is_task=is_task)
        except (AttributeError, TypeError):
            _warn_of_unowned(f"its ray.{module}.{name}._remote cannot be wrapped", is_task)
    return ray


@functools.cache
def _warn_of_unowned(reason: str, is_task: bool) -> None:
    text = "with this release of Ray, a cancelled step may leave its %s running, because %s: upgrade trilogue"
    logger.warning(text, "tasks" if is_task else "actor calls", reason)


def _is_own_code(frame: FrameType | None, *, is_task: bool) -> bool:
    """Return whether the submission that this frame passes on comes from the step's own code (rule 1)."""
    while frame is not None and frame.f_globals.get("__name__") in _SUBMITTING_MODULES:
        frame = frame.f_back
    module: str = "" if frame is None else frame.f_globals.get("__name__", "")
    if module.startswith(_INNER_MODULES):
        _warn_of_unowned(f"they are submitted through {module}", is_task)
    return not module.startswith(_OTHER_OWNERS)


def _reporting(submit: Callable[..., Any], *, is_task: bool) -> Callable[..., Any]:
    @functools.wraps(submit)
    def submit_and_report(*arguments: Any, **options: Any) -> Any:
        if (owner := _owner.get()) is None or not _is_own_code(sys._getframe(1), is_task=is_task):
            return submit(*arguments, **options)
        return owner.submit(functools.partial(submit, *arguments, **options), is_task=is_task)

    return submit_and_report


def _cancel(submission: _Submission, *, force: bool) -> None:
    if not submission.is_clean_up and (ray := _hooked_ray()).is_initialized():  # Otherwise the call would start a new Ray.
        with suppress(Exception):  # The work has ended with its Ray.
            ray.cancel(submission.reference, force=force)


def _unfinished(submissions: list[_Submission]) -> list[_Submission]:
    if (ray := _hooked_ray()).is_initialized():
        with suppress(Exception):  # As in `_cancel`.
            references = {one.reference for one in submissions}
            ready, _ = ray.wait([*references], num_returns=len(references), timeout=0, fetch_local=False)
            references.difference_update(ready)
            return [one for one in submissions if one.reference in references]
    return []


class _Watcher:
    """Follows abandoned work to its end, and applies rule 4. It has a thread, because that work can outlive its worker."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._watched: set[_Submission] = set()

    def watch(self, submission: _Submission) -> Future[None]:
        """Return a future that is done when the work has ended, or after `WATCH_S_MAX`."""
        submission.watched_since_s = time.monotonic()
        submission.ended = Future()
        submission.ended.set_running_or_notify_cancel()
        with self._lock:
            if not self._watched:
                Context().run(threading.Thread(target=self._run, name="trilogue-ray-steps", daemon=True).start)
            self._watched.add(submission)
        return submission.ended

    def _run(self) -> None:
        ended: set[_Submission] = set()
        while True:
            with self._lock:
                self._watched -= ended
                if not (watched := [*self._watched]):
                    return
            time.sleep(POLL_S)
            now_s = time.monotonic()
            running = [one for one in _unfinished(watched) if now_s - one.watched_since_s < WATCH_S_MAX]
            for one in running:
                if one.is_task and now_s - one.watched_since_s >= GRACE_S:
                    _cancel(one, force=True)
            for one in (ended := {*watched}.difference(running)):
                one.ended.set_result(None)


_watcher: Final = _Watcher()
