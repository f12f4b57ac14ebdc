"""Run a test at two sizes: a small one in CI, and the full one as a `long` test."""

import pytest
from hypothesis import settings

FULL_EXAMPLES, CI_EXAMPLES = 100, 30
"""The default number of examples of a property test, in the Hypothesis profiles `full` and `trilogue`."""


def full_size(*values: object) -> object:
    """Mark the parameters of a test's largest case, which is `long`."""
    return pytest.param(*values, marks=[pytest.mark.long, pytest.mark.full_size])


def sizes(argument: str, *, ci: int, long: int) -> pytest.MarkDecorator:
    """Parametrise a test's `argument`, such as its number of seeds. The second case is the full size."""
    return pytest.mark.parametrize(argument, [ci, full_size(long)])


def examples(full: int) -> int:
    """Scale a property test's own number of examples as the current Hypothesis profile scales the default."""
    return max(1, full * settings().max_examples // FULL_EXAMPLES)
