"""Plants a bug by patching a function's source, to show that a test detects it."""

import functools
import inspect
import textwrap
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from typing import Any
from unittest import mock

import pytest


@contextmanager
def patched(owner: Any, function: str, changes: Sequence[tuple[str, str]]) -> Iterator[None]:
    """Replace the first text of each pair by the second, in the function of a class or module."""
    right = inspect.unwrap(getattr(owner, function))
    text = textwrap.dedent(inspect.getsource(right))
    for before, after in changes:
        if text.count(before) != 1:
            raise LookupError(f"{function} has changed: update the bug's patch")
        text = text.replace(before, after)
    made: dict[str, Any] = {}
    exec(compile(text, "<planted>", "exec"), right.__globals__, made)
    with mock.patch.object(owner, function, made[function]):
        yield


def fails_without(owner: Any, function: str, right: str, wrong: str) -> Callable[[Any], Any]:
    """Run a test as it is, and in exploration also with this patch, which removes a fix. It must then fail."""

    def decorate(test: Any) -> Any:
        @functools.wraps(test)
        def run(has_fix: bool, **arguments: Any) -> None:
            if has_fix:
                test(**arguments)
                return
            with patched(owner, function, [(right, wrong)]), pytest.raises((AssertionError, pytest.fail.Exception)):
                test(**arguments)

        parameters = [*inspect.signature(test).parameters.values()]  # noqa: TID251
        has_fix = inspect.Parameter("has_fix", inspect.Parameter.POSITIONAL_OR_KEYWORD)
        run.__signature__ = inspect.Signature([has_fix, *parameters])
        cases = [pytest.param(True, id="with its fix"), pytest.param(False, id="without its fix", marks=pytest.mark.long)]
        return pytest.mark.parametrize("has_fix", cases)(run)

    return decorate
