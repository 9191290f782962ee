"""Draws the learning curve of each run against env steps: python curves.py PICTURE.

`galampi experiment --picture` also draws them against time, which misleads for these records: see plan.toml.
"""

import sys
from pathlib import Path

from galampi.analysis.experiments.outcome import read_outcome
from galampi.analysis.experiments.picture import save_picture
from galampi.launch.plans.plan import Plan, read_plan

if __name__ == "__main__":
    plan = read_plan(folder := Path(__file__).parent)
    assert isinstance(plan, Plan)
    save_picture({folder: read_outcome(plan.model_copy(update={"statistic": "score"}), folder)}, Path(sys.argv[1]))
