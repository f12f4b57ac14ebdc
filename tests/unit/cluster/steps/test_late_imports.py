"""A module is adapted once it has been imported, and is not imported for that."""

import sys
from importlib import import_module

import pytest

from trilogue.cluster.steps.late_imports import after_import


@pytest.mark.parametrize("is_imported", [False, True])
def test_a_module_is_adapted_after_its_code_has_run(tmp_path, monkeypatch, is_imported):
    name, seen = f"late_{is_imported}", []
    (tmp_path / f"{name}.py").write_text("value = 7")
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setattr(sys, "meta_path", [*sys.meta_path])
    if is_imported:
        import_module(name)
    after_import(name, lambda: seen.append(sys.modules[name].value))
    assert (name in sys.modules, len(seen)) == (is_imported, is_imported)
    import_module(name)
    assert seen == [7]
