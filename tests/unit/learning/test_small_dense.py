"""The compiled dense layer, against numpy."""

import numpy as np
import pytest

from galampi.fast_paths.small_dense import dense


@pytest.mark.parametrize("num_outputs", [1, 15, 16, 17, 48])
@pytest.mark.parametrize("num_rows", [0, 1, 3, 4, 5])
def test_product_writes_its_rows_and_no_others(num_rows, num_outputs):
    rng = np.random.default_rng(0)
    x, weight = (rng.integers(-9, 9, (size, 7)).astype(np.float32) for size in (num_rows, num_outputs))
    out = np.full((num_rows + 8, num_outputs), 0.5, np.float32)
    dense(x, out[4:-4], weight, np.ones(num_outputs, np.float32), False)
    np.testing.assert_array_equal(out[4:-4], x @ weight.T + 1)
    assert (out[:4] == 0.5).all() and (out[-4:] == 0.5).all()


def test_tanh_is_accurate_and_keeps_nan():
    x = np.float32([*np.linspace(-12, 12, 100_001), 1e-20, 1e30, np.inf, -np.inf, np.nan])[:, None]
    out = np.empty_like(x)
    dense(x, out, np.ones((1, 1), np.float32), np.zeros(1, np.float32), True)
    np.testing.assert_allclose(out, np.tanh(x.astype(np.float64)), rtol=5e-7)
