"""Makes a step the owner of the Ray tasks, actor calls and Serve requests that it starts.

A step owns what its own code submits, in its thread or in its tasks. It does not own a reference that it was given, or what
Ray's libraries and trilogue submit for their own purposes. A Ray that a step starts outlives the step's thread.

Suppose that a step has submitted `train.remote()`, and is cancelled, raises a `TimeoutError`, or has returned several
references of which one fails. The task is then cancelled too. Ray cannot interrupt one that blocks outside of Python, so it is
killed after `GRACE_S`. An actor is never killed. The work counts as ended only after its own subtasks. A
cancelled step's thread can start no further task, except what may be a clean-up: an actor call, or a task that is submitted
while an exception is handled. A `CancelledError` of the work itself is an ordinary failure of the step.

To follow its subtasks, a task is submitted as its *twin*, which wraps its function. Ray's head keeps each function until the
job ends, so a task has only one twin in the whole cluster. A task whose twin would behave differently is submitted itself.

Ray has no hook for submissions, and a reference does not tell who has created it. So the private methods through which all
submissions pass are wrapped, once the program has imported Ray. If a release of Ray lacks one, or calls it in an unknown way,
the steps do not own that kind of work, and a warning is logged.
"""

import asyncio
import functools
import inspect
import logging
import sys
import threading
import time
import traceback
import uuid
from annotationlib import Format
from collections.abc import Awaitable, Callable, Iterable
from concurrent.futures import Future
from contextlib import suppress
from contextvars import Context, ContextVar
from dataclasses import dataclass, field
from types import FrameType
from typing import Any, Final

from trilogue.actors.protocol.errors import UsageError
from trilogue.cluster.ray_support.ray_internals import private_name
from trilogue.cluster.steps.actor_subtasks import ActorSubtasks
from trilogue.cluster.steps.lasting_thread import in_lasting_thread
from trilogue.cluster.steps.late_imports import after_import
from trilogue.cluster.steps.ray_subtasks import GRACE_S_MIN, Subtasks, shorter_grace_s
from trilogue.cluster.steps.serve_requests import ReplicaQuestion, ServeRequest
from trilogue.durable.replay.step_runs import StepRun

GRACE_S: Final = 10.0
WATCH_S_MAX: Final = 600.0
POLL_S: Final = 0.05
REPLICA_WAIT_S: Final = 0.01
_GRACE_KEYWORD: Final = "_trilogue_grace_s"
_SERVE_HANDLES: Final = "ray.serve.handle"
_OTHER_OWNERS: Final = ("ray.", "trilogue.client.", "trilogue.cluster.")
_SUBMITTING_MODULES: Final = ("ray.remote_function", "ray.actor", _SERVE_HANDLES, __name__)
_INNER_MODULES: Final = ("ray._", "ray.util.tracing.")  # Unlike Ray's libraries, these would only pass a submission on.
logger = logging.getLogger(__name__)
_owner: Final = ContextVar["_StepOnRay | None"]("owner_of_ray_work", default=None)
_request: Final = ContextVar[ServeRequest | None]("serve_request", default=None)  # The router's task inherits it.


def own_ray_work(run: StepRun, work: Awaitable[Any]) -> Awaitable[Any]:
    """Apply the rules to a step's work, which has context variables of its own. This is a `StepWrapper`."""
    _prepare_for_ray()
    return _StepOnRay(run).result_of(work)


@functools.cache
def _prepare_for_ray() -> None:
    """A step may be the first to import Ray, and submit work at once."""
    let_ray_outlive_threads()
    after_import("ray", _hooked_ray)


@functools.cache
def let_ray_outlive_threads() -> None:
    """From now on, tie the processes of each new Ray to this process, and not to the thread that starts it.

    Only their creation moves to another thread. `ray.init` stays in its caller's, where it sets signal handlers as usual.
    """
    module, name = "ray._private.services", "start_ray_process"

    def adapt() -> None:
        if start := private_name(module, name, "a Ray that is started outside the main thread ends with that thread"):
            setattr(sys.modules[module], name, in_lasting_thread(start))

    after_import(module, adapt)


@dataclass(slots=True, eq=False)
class _Submission:
    step: str
    reference: Any  # An `ObjectRef` or a `ServeRequest`.
    is_task: bool
    is_clean_up: bool
    handles_error: bool
    subtasks: ActorSubtasks | None = None
    watched_since_s: float = 0.0
    was_killed: bool = False
    ended: Future[None] = field(init=False)


class _StepOnRay:
    def __init__(self, run: StepRun) -> None:
        self._run = run
        self._task = asyncio.current_task()  # None once the step has ended.
        self._loop_thread = threading.get_ident()
        self._was_cancelled = False
        self._lock = threading.Lock()
        self._submissions: list[_Submission] = []
        self._prune_at = 1

    @property
    def _is_cancelled(self) -> bool:
        return self._was_cancelled or (
            self._task is not None and (step := self._run.step) is not None and step.is_being_cancelled
        )

    @property
    def _is_in_abandoned_thread(self) -> bool:
        return self._was_cancelled and threading.get_ident() != self._loop_thread

    async def result_of(self, work: Awaitable[Any]) -> Any:
        """Await the step's work, and then the references that it has returned."""
        ray, unwanted = _imported_ray(), list[Any]()
        _owner.set(self)
        if (client := sys.modules.get("ray.util.client")) is not None and client.ray.is_connected():
            _warn_once("through Ray Client, a cancelled step leaves its actor calls running: run the worker on a node")
        try:
            result = await work
            if (ray := ray or _imported_ray()) is None:
                return result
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
        except asyncio.CancelledError as error:
            if self._is_cancelled or (ray := _imported_ray()) is None or not _comes_from_work(error):
                raise
            text = f"the Ray work of step {self._run.name!r} has raised CancelledError, although the step was not cancelled"
            raise ray.exceptions.RayError(f"{text}\n{error}".rstrip()) from None
        finally:
            self._end({*unwanted})

    def _end(self, unwanted: set[Any]) -> None:
        with self._lock:
            self._was_cancelled = self._is_cancelled
            self._task = None
            submissions, self._submissions = self._submissions, []
        # The newest come first, so that none of them begins in the place of a cancelled one.
        self._abandon(one for one in reversed(submissions) if self._was_cancelled or one.reference in unwanted)

    def submit(self, submit: Callable[[], Any], *, is_task: bool, actor: Any) -> Any:
        """Submit work for the step. Any thread may call this."""
        handles_error = sys.exception() is not None
        is_clean_up = self._is_cancelled and (handles_error or not is_task)
        if self._is_in_abandoned_thread and not is_clean_up:
            raise asyncio.CancelledError  # A loop that retries after any `Exception` must end too.
        result = submit()
        if (reference := _reference_of(result)) is not None:
            subtasks = None if actor is None or is_clean_up else _subtasks_of(actor, reference, self._run.name)
            self._add(_Submission(self._run.name, reference, is_task, is_clean_up, handles_error, subtasks))
        return result

    def request(self, submit: Callable[[], Any]) -> Any:
        """Give a request to Serve's router for the step. Any thread may call this."""
        request, is_clean_up = ServeRequest(_ask_replica), self._is_cancelled
        token = _request.set(request)
        try:
            result = submit()
        finally:
            _request.reset(token)
        try:
            assignment, metadata = result
            assignment.add_done_callback(functools.partial(_check_sending, request))
            future = request.begin(assignment, metadata.call_method, lambda: self._is_cancelled and not is_clean_up)
        except AttributeError, TypeError, ValueError:
            _warn_of_unowned("its handles return something unknown", "requests to Serve")
            return result
        self._add(_Submission(self._run.name, request, False, is_clean_up, sys.exception() is not None))
        return future, metadata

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


def _comes_from_work(error: asyncio.CancelledError) -> bool:
    """Return whether a task or a Serve handler has raised the error. Serve raises a new one in the handler's place."""
    modules = [frame.f_globals.get("__name__", "") for frame, _ in traceback.walk_tb(error.__traceback__)]
    return isinstance(error, _hooked_ray().exceptions.RayTaskError) or modules[-1].startswith("ray.serve.")


# ---------------------------------------------------------------------- submissions in the step's process


def _imported_ray() -> Any:
    return _hooked_ray() if sys.modules.get("ray") else None


def _hooked_ray() -> Any:
    """Return the module `ray`, whose submissions are reported to their steps from now on."""
    import ray  # If another thread is importing it, this waits until that thread has hooked it.

    _hook(ray)
    return ray


@functools.cache
def _hook(ray: Any) -> None:
    for module, name, is_task in ("remote_function", "RemoteFunction", True), ("actor", "ActorMethod", False):
        try:
            cls = getattr(getattr(ray, module), name)
            cls._remote = _reporting(cls._remote, is_task=is_task)
        except AttributeError, TypeError:
            _warn_of_unowned(f"its ray.{module}.{name}._remote cannot be wrapped", _kind(is_task))
    after_import(_SERVE_HANDLES, _hook_serve)


@functools.cache
def _warn_once(text: str) -> None:
    logger.warning("%s", text)


def _warn_of_unowned(reason: str, kind: str) -> None:
    _warn_once(f"with this release of Ray, a cancelled step may leave its {kind} running, because {reason}: upgrade trilogue")


def _kind(is_task: bool) -> str:
    return "tasks" if is_task else "actor calls"


def _submitter(frame: FrameType | None) -> str:
    """Return the name of the module whose submission this frame passes on."""
    while frame is not None and frame.f_globals.get("__name__") in _SUBMITTING_MODULES:
        frame = frame.f_back
    return "" if frame is None else str(frame.f_globals.get("__name__", ""))


def _reference_of(result: Any) -> Any:
    """Return a reference that is ready when the submitted work has ended, or None."""
    import ray

    first = result[0] if isinstance(result, list) and result else result
    reference = first.completed() if isinstance(first, ray.ObjectRefGenerator) else first
    return reference if isinstance(reference, ray.ObjectRef) else None


def _is_own_code(frame: FrameType | None, kind: str) -> bool:
    if (module := _submitter(frame)).startswith(_INNER_MODULES):
        _warn_of_unowned(f"they are submitted through {module}", kind)
    return not module.startswith(_OTHER_OWNERS)


def _reporting(submit: Callable[..., Any], *, is_task: bool) -> Callable[..., Any]:
    @functools.wraps(submit)
    def submit_and_report(target: Any, /, *arguments: Any, **options: Any) -> Any:
        if (request := _request.get()) is not None and (replica := _replica_of(target)) is not None:
            return request.send(replica, functools.partial(submit, target, *arguments, **options))
        if (owner := _owner.get()) is None or not _is_own_code(sys._getframe(1), _kind(is_task)):
            return submit(target, *arguments, **options)
        if is_task:
            try:
                target, options = _followed(target, shorter_grace_s(GRACE_S), options)
            except (AttributeError, TypeError) as error:
                _warn_of_unowned(f"its tasks cannot be wrapped ({error})", "subtasks")
        actor = None if is_task else getattr(target, "_actor", None)
        return owner.submit(functools.partial(submit, target, *arguments, **options), is_task=is_task, actor=actor)

    return submit_and_report


def _subtasks_of(actor: Any, call: Any, step: str) -> ActorSubtasks:
    def ask() -> Any:
        task_id = call.task_id()

        def count(_instance: object) -> int:  # It is sent by value.
            import ray

            worker: Any = ray._private.worker.global_worker
            return len(worker.core_worker.get_pending_children_task_ids(task_id))

        return actor.__ray_call__.remote(count)

    text = "a Ray actor is too busy to tell whether the call of step %r has left subtasks running, so nothing waits for them"
    return ActorSubtasks(ask, functools.partial(logger.warning, text, step))


# ---------------------------------------------------------------------- submissions in a task's process
# This code is sent by value, with all that it names. So it uses nothing of trilogue but `ray_subtasks`.


class _KeptTwin:
    """Keeps a twin for as long as its task exists, but stays behind when Ray pickles that task."""

    def __init__(self, twin: Any) -> None:
        self.twin = twin

    def __reduce__(self) -> tuple[Any, ...]:
        return tuple, ()


def _followed(task: Any, grace_s: float, options: dict[str, Any]) -> tuple[Any, dict[str, Any]]:
    """Return the task and the options of a submission that does the same as the given one, if possible within a `Subtasks`."""
    keywords = options.get("kwargs")
    if not _can_have_twin(task) or keywords is None or _GRACE_KEYWORD in keywords:
        return task, options
    if not (kept := vars(task).get("_trilogue_twin")):
        kept = task._trilogue_twin = _KeptTwin(_waiting_twin(task))
    return kept.twin, {**options, "kwargs": {**keywords, _GRACE_KEYWORD: grace_s}}


def _can_have_twin(task: Any) -> bool:
    import ray

    if task._is_cross_language or task._is_generator or not inspect.isfunction(task._function):
        return False
    if task._max_calls > 1:  # A process would count the runs of the task and those of its twin separately.
        return False
    if not ray.is_initialized():
        ray.get_runtime_context()  # This starts Ray, as the submission would.
    worker = ray._private.worker.global_worker
    return not (worker.connected and worker.load_code_from_local)  # Otherwise Ray imports the task itself, by its name.


def _waiting_twin(task: Any) -> Any:
    """Return a remote function that runs `task` within a `Subtasks`. It has the same id in every process."""
    import ray

    function = task._function

    @functools.wraps(function)
    def run_and_wait(*arguments: Any, **keywords: Any) -> Any:
        running, subtasks = _hook_subtasks(), Subtasks(keywords.pop(_GRACE_KEYWORD, GRACE_S_MIN))
        try:
            running[:] = [subtasks]
            with subtasks:
                return function(*arguments, **keywords)
        finally:
            running.clear()

    # Ray checks each submission against it. This runs in tasks too, which may lack trilogue, and so `signature_of`.
    signature = inspect.signature(function, annotation_format=Format.STRING)  # noqa: TID251
    grace = inspect.Parameter(_GRACE_KEYWORD, inspect.Parameter.KEYWORD_ONLY, default=None)
    parameters = [*signature.parameters.values(), grace]
    vars(run_and_wait)["__signature__"] = signature.replace(parameters=sorted(parameters, key=lambda one: one.kind))
    if function.__module__ == "__main__":  # Ray names such a task after the file of its code.
        run_and_wait.__module__ = inspect.getmodulename(inspect.getfile(function)) or "__main__"
    for name in __name__, Subtasks.__module__:
        if name in sys.modules:
            ray.cloudpickle.register_pickle_by_value(sys.modules[name])  # type: ignore[no-untyped-call]
    twin: Any = ray.remote(max_calls=task._max_calls)(run_and_wait)  # Each submission brings all other options along.
    twin._uuid = uuid.uuid5(task._uuid, _GRACE_KEYWORD)
    return twin


def _hook_subtasks() -> list[Subtasks]:
    """Return the list that holds the `Subtasks` of this process's running task, to which submissions are reported."""
    import ray

    tasks: Any = ray.remote_function.RemoteFunction
    if not hasattr(tasks, "_trilogue_running"):  # Each task has its own copy of this module's variables.
        tasks._trilogue_running = []
        for cls in tasks, getattr(ray.actor, "ActorMethod", None):
            if cls is not None and hasattr(cls, "_remote"):  # Otherwise the step's process has warned.
                cls._remote = _reporting_to_task(cls._remote, tasks._trilogue_running, is_task=cls is tasks)
    running: list[Subtasks] = tasks._trilogue_running
    return running


def _reporting_to_task(submit: Callable[..., Any], running: list[Subtasks], *, is_task: bool) -> Callable[..., Any]:
    @functools.wraps(submit)
    def submit_and_report(target: Any, /, *arguments: Any, **options: Any) -> Any:
        subtasks = next(iter(running), None)
        if subtasks is None or _submitter(sys._getframe(1)).startswith(_OTHER_OWNERS):
            return submit(target, *arguments, **options)
        if is_task:
            target, options = _followed(target, shorter_grace_s(subtasks.grace_s), options)
        result = submit(target, *arguments, **options)
        if (reference := _reference_of(result)) is not None:
            subtasks.add(reference, is_task=is_task)
        return result

    return submit_and_report


# ---------------------------------------------------------------------- requests to Serve


def _hook_serve() -> None:
    loss = "a cancelled step leaves its requests to Serve running"
    if private_name(_SERVE_HANDLES, "_DeploymentHandleBase._remote", loss):
        cls = sys.modules[_SERVE_HANDLES]._DeploymentHandleBase
        for name in {"_remote", "_dispatch"} & {*vars(cls)}:  # Not all versions of Ray have `dispatch`.
            setattr(cls, name, _reporting_request(getattr(cls, name)))


def _reporting_request(submit: Callable[..., Any]) -> Callable[..., Any]:
    @functools.wraps(submit)
    def submit_and_report(*arguments: Any, **options: Any) -> Any:
        if (owner := _owner.get()) is None or not _is_own_code(sys._getframe(1), "requests to Serve"):
            return submit(*arguments, **options)
        return owner.request(functools.partial(submit, *arguments, **options))

    return submit_and_report


def _replica_of(method: Any) -> Any:
    """Return the actor if this is the method by which a replica receives a request, and otherwise None."""
    return getattr(method, "_actor", None) if getattr(method, "_method_name", "").startswith("handle_request") else None


def _check_sending(request: ServeRequest, assignment: Future[Any]) -> None:
    if not (request.was_sent or assignment.cancelled() or assignment.exception()):
        _warn_once("a step's request to Serve was not sent as a Ray actor call, so it would run on if the step were cancelled")


def _ask_replica(replica: Any, question: ReplicaQuestion, method: str) -> Any:
    asks_for_kind, counts_handlers = question is ReplicaQuestion.IS_ASYNC, question is ReplicaQuestion.IS_SETTLED

    def answer(actor: Any) -> bool:  # It is sent by value. Some releases of Ray run it in the replica's main loop.
        user_code = actor._replica_impl._user_callable_wrapper
        if asks_for_kind:
            handler = user_code.get_user_method_info(method).callable
            return inspect.iscoroutinefunction(handler) or inspect.isasyncgenfunction(handler)
        loop, is_free = user_code.event_loop, threading.Event()
        loop.call_soon_threadsafe(is_free.set)
        if loop is not asyncio._get_running_loop() and not is_free.wait(REPLICA_WAIT_S):
            return False
        return not (counts_handlers and any(task.cancelling() for task in asyncio.all_tasks(loop)))

    return replica.__ray_call__.remote(answer)


# ---------------------------------------------------------------------- abandoned work


def _cancel(submission: _Submission, *, force: bool) -> None:
    if submission.is_clean_up:
        return
    if isinstance(submission.reference, ServeRequest):
        submission.reference.withdraw()
    elif (ray := _hooked_ray()).is_initialized():  # Otherwise the call would start a new Ray.
        with suppress(Exception):  # The work has ended with its Ray.
            ray.cancel(submission.reference, force=force)


def _kill(submission: _Submission) -> None:
    if not (submission.was_killed or submission.is_clean_up):
        submission.was_killed = True
        text = "a Ray task of step %r is killed, because it still runs %g s after its cancellation"
        logger.warning(f"{text}: nothing waits for its remaining subtasks and actor calls", submission.step, GRACE_S)
    _cancel(submission, force=True)


def _unfinished(submissions: list[_Submission]) -> list[_Submission]:
    if (ray := _hooked_ray()).is_initialized():
        with suppress(Exception):  # As in `_cancel`.
            requests = {one for one in submissions if isinstance(one.reference, ServeRequest)}
            running = {one.reference for one in submissions if one not in requests}
            if running:
                running.difference_update(ray.wait([*running], num_returns=len(running), timeout=0, fetch_local=False)[0])
            running.update(one.reference for one in requests if not _has_request_ended(one))
            return [one for one in submissions if one.reference in running or _has_subtasks(one)]
    return []


def _has_subtasks(submission: _Submission) -> bool:
    return bool(submission.watched_since_s and submission.subtasks and not submission.subtasks.have_ended())


def _has_request_ended(submission: _Submission) -> bool:
    request: ServeRequest = submission.reference
    if submission.is_clean_up or not submission.watched_since_s:
        return request.is_finished()
    return request.stop(is_overdue=time.monotonic() - submission.watched_since_s >= GRACE_S)


class _Watcher:
    """Follows abandoned work to its end, and kills it if need be. It has a thread, because that work can outlive its worker."""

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
                    _kill(one)
            for one in (ended := {*watched}.difference(running)):
                one.ended.set_result(None)


_watcher: Final = _Watcher()
