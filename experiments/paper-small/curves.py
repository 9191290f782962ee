"""Draws the learning curve of each run against env steps: python curves.py PICTURE.

`galampi experiment --picture` also draws them against time and bytes. The time misleads here: see plan.toml.
"""

import sys
from dataclasses import replace
from pathlib import Path

import numpy as np

from galampi.analysis.experiments.picture import save_picture
from galampi.launch.plans.plan import read_plan
from galampi.launch.plans.plan_records import read_outcome

if __name__ == "__main__":
    plan = read_plan(folder := Path(__file__).parent)
    outcome = read_outcome(plan.model_copy(update={"statistic": "score"}), folder)
    for arm in (arm for arms in outcome.groups.values() for arm in arms):
        arm.runs.update({seed: replace(run, sent_bytes=np.zeros(0)) for seed, run in arm.runs.items()})
    save_picture([outcome], Path(sys.argv[1]))
