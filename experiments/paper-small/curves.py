"""Draws the learning curve of each run against env steps: python curves.py PICTURE.

`galampi experiment --picture` also draws them against time, which misleads for these records: see plan.toml.
"""

import sys
from pathlib import Path

from galampi.analysis.experiments.picture import save_picture
from galampi.launch.plans.plan import read_plan
from galampi.launch.plans.plan_records import read_outcome

if __name__ == "__main__":
    plan = read_plan(folder := Path(__file__).parent)
    save_picture([read_outcome(plan.model_copy(update={"statistic": "score"}), folder)], Path(sys.argv[1]))
