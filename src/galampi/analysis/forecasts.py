"""Whether the model of a run can be trusted: its forecasts beside the measured observations."""

import json
from typing import NamedTuple

import numpy as np

from galampi.analysis.statistics import Floats
from galampi.errors import ResultsError
from galampi.results import Run
from galampi.results.checkpoint import load_checkpoint
from galampi.results.run_folder import newest_checkpoint

_USELESS = 0.9
"""Relative error from which a model counts as no better than the forecast that nothing changes."""
_MAX_ERROR = 2.0
"""Limit on the share of one value in the mean error. One that has hardly changed would decide otherwise."""


class Forecasts(NamedTuple):
    """N forecasts of T env steps, the newest last. Only the D observed values that have changed are included.

    Attributes:
        names: Names of these values.
        measured, predicted: [N, T + 1, D]; both begin with the measured value, and are NaN after an episode's end.
    """

    names: list[str]
    measured: Floats
    predicted: Floats

    @property
    def errors(self) -> Floats:
        """Mean absolute error of each value [D], divided by that of the forecast that nothing changes."""
        model, unchanged = (np.abs(each - self.measured) for each in (self.predicted, self.measured[:, :1]))
        return np.asarray(np.nansum(model, (0, 1)) / np.nansum(unchanged, (0, 1)))

    def describe(self) -> str:
        """Return the verdict as a sentence."""
        error = float(self.errors.clip(max=_MAX_ERROR).mean())
        size = f'its forecasts have {error:.2f} times the error of "nothing changes"'
        if error < _USELESS:
            return f"the model predicts the plant: {size}"
        return (
            f"the model does not predict the plant: {size}; do not trust the policy; allow more env steps, observe "
            "more, or set learner.preset = 'replay'"
        )


def read_forecasts(run: Run) -> Forecasts | None:
    """Return the forecasts in the last checkpoint of rank 0; None if it has none, as with a learner without a model."""
    try:
        state = load_checkpoint(newest_checkpoint(run.path, 0))["learner"]
    except (ResultsError, KeyError):
        return None
    if "forecasts" not in state:
        return None
    values = np.ascontiguousarray(state["forecasts"]).view(np.float32).astype(np.float64)
    values = values[:, np.isfinite(values[0, :, 0]).any(1)]
    columns = np.flatnonzero((np.abs(values[0] - values[0, :, :1]) > 0).any((0, 1)))
    names = json.loads(state["forecast_names"].tobytes())
    return Forecasts([names[k] for k in columns], *values[..., columns]) if len(columns) else None
