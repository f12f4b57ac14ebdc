"""A frame from Ray Data is a value. This needs Ray's classes, but no cluster."""

import numpy as np
import pandas as pd
from ray.data.extensions import PythonObjectArray

from generated_tables import assert_same
from value_routes import as_step_result


def test_a_column_of_ray_datas_objects_is_restored_with_its_cells():
    tags = np.fromiter([np.array(["a"], object), np.array(["b", "c"], object)], object)
    restored = as_step_result(pd.DataFrame, pd.DataFrame({"n": [1, 2], "tags": PythonObjectArray(tags)}))
    assert_same(restored, pd.DataFrame({"n": [1, 2], "tags": tags}))
