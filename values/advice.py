"""Says what to do with a value that cannot be stored. Classes are recognized by name, so nothing is imported."""

from collections import abc
from datetime import datetime
from typing import Final

from trilogue.values.libraries.arrays import is_array, is_numpy
from trilogue.values.tables.kinds import FRAME_KINDS, kind_of

_MODEL: Final = "keep a model as bytes, from `pickle.dumps(model)`, and restore it with `pickle.loads`"
_BY_BASE: Final = {
    "torch.Tensor": "convert it with `detach().cpu().numpy()`, after `float()` for bfloat16, and back with `torch.from_numpy`",
    "torch.Module": "store `{name: tensor.cpu().numpy() for name, tensor in model.state_dict().items()}`",
    "ray.ObjectRef": "it ends with its owner's process, so use its value, from `ray.get(ref)` or `await ref`",
    "ray.ObjectRefGenerator": "use its values, from `ray.get(list(refs))`",
    "ray.ActorHandle": "give the Ray actor a name, store that, and use `ray.get_actor`",
    "ray.Dataset": "convert it with `to_pandas()`, or write it to files and use their path",
    "numpy.MaskedArray": "convert it with `filled()`, or store its `data` and its `mask`",
    "pandas.DataFrame": "convert it with `pandas.DataFrame(value)`",
    "pandas.Series": "convert it with `pandas.Series(value)`",
    "pandas.Index": "convert it with `to_series()` or `tolist()`",
    "pandas.ExtensionArray": "convert it with `pandas.Series(value)` or `tolist()`",
    "pandas.BaseOffset": "store its `freqstr`",
    "pandas.BaseGroupBy": "store the frame, or an aggregate such as `sum()`",
    "polars.LazyFrame": "compute it with `collect()`",
    "polars.DataFrame": "convert it with `polars.DataFrame(value)`",
    "pyarrow.Scalar": "convert it with `as_py()`",
    "pyarrow.Buffer": "convert it with `to_pybytes()`",
    "pyarrow.Schema": "store its `empty_table()`",
    "pyarrow.RecordBatchReader": "read it with `read_all()`",
    "pyarrow.Dataset": "read it with `to_table()`",
    "pyarrow.Tensor": "convert it with `to_numpy()`",
    "sklearn.BaseEstimator": _MODEL,
    "xgboost.Booster": _MODEL,
    "lightgbm.Booster": _MODEL,
    "statsmodels.ResultsWrapper": _MODEL,
    "scipy.sparray": "convert it with `toarray()`",
    "scipy.spmatrix": "convert it with `toarray()`",
    "django.Promise": "convert it with `str(value)`",
    "django.QuerySet": "convert it with `list(value.values())`",
    "django.Model": "store its `pk`, or a dict of its fields",
    "bs4.PageElement": "convert it with `str(value)`",
    "datetime.datetime": "convert it with `datetime.combine(value.date(), value.timetz())`",
}


def advice_for(cls: type) -> str:
    for base in cls.__mro__:
        if advice := _BY_BASE.get(f"{base.__module__.partition('.')[0]}.{base.__name__}"):
            return advice
    if hasattr(cls, "fit") or hasattr(cls, "predict"):
        return _MODEL
    if hasattr(cls, "__array__") or hasattr(cls, "__array_interface__"):
        return "convert it with `numpy.asarray(value)`"
    if issubclass(cls, abc.Awaitable):
        return "await it, and use its result"
    return "convert it with `list(value)`" if issubclass(cls, abc.Iterator | abc.MappingView | range) else ""


def mismatch_text(cls: type, declared: abc.Collection[type]) -> str:
    names = " | ".join(kind_of(one) or one.__qualname__ for one in declared)
    text = f"the value is a {kind_of(cls) or cls.__qualname__}, but {names} is declared"
    if kind := kind_of(cls):
        rows = {"pandas.DataFrame": 'to_dict("records")', "polars.DataFrame": "to_dicts()"}.get(kind, "to_pylist()")
        return f"{text}: declare {kind}" + (f", or use `{rows}`" if kind in FRAME_KINDS and list in declared else "")
    if is_array(cls):
        return f"{text}: declare numpy.ndarray, or convert what its `tolist()` returns"
    is_storable = is_numpy(cls) or issubclass(cls, datetime)
    return f"{text}: {advice}" if not is_storable and (advice := advice_for(cls)) else text
