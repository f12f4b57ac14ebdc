"""The examples of the guide on models and large data work as described."""

import re
import sys
from types import ModuleType

import numpy as np
import pytest

from manual import ROOT
from trilogue.client import UsageError
from trilogue.testing import TestSystem
from trilogue.values.codec import ValueCodec

pytestmark = pytest.mark.real_clock


class Ridge:
    """Has the interface of scikit-learn's class, which is no dependency of the tests."""

    def fit(self, rows, targets):
        self.weights, *_ = np.linalg.lstsq(np.array(rows), np.array(targets), rcond=None)
        return self

    def predict(self, rows):
        return np.array(rows) @ self.weights


@pytest.fixture
def page(monkeypatch, tmp_path):
    module, library = ModuleType("documented_large_values"), ModuleType("sklearn.linear_model")
    library.Ridge = Ridge
    for one in (module, library):
        monkeypatch.setitem(sys.modules, one.__name__, one)
    for example in re.findall(r"```python\n(.*?)```", (ROOT / "docs/guides/actors/values.md").read_text(), re.DOTALL):
        exec(compile(example, "<page>", "exec", dont_inherit=True), vars(module))
    module.FOLDER = tmp_path
    return module


def test_a_model_is_refused_with_advice_that_keeps_it_through_a_crash(page):
    with pytest.raises(UsageError, match=r"pickle\.dumps\(model\)"):
        ValueCodec().dump(Ridge())
    with TestSystem(page.app) as system:
        pricer = system.client.actor(page.Pricer, "flats")
        pricer.fit([[1.0], [2.0]], [3.0, 6.0])
        system.crash()
        assert pricer.predict([4.0]) == pytest.approx(12)


@pytest.mark.part("programs")
def test_data_above_the_limit_is_kept_in_a_file(page):
    with TestSystem(page.app) as system:
        assert system.client.actor(page.Samples, "a").renew(9_000_000) == pytest.approx(0.5, abs=0.01)
        assert page.app.state(system.client, "Samples/a").path.stat().st_size > 64 << 20
