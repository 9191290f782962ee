"""Write and read the files of a run, and its checkpoints.

Importing this package loads only h5py and numpy, so that commands on a login node start at once.
"""

from galampi.results.checkpoint import load_checkpoint, save_checkpoint
from galampi.results.energy import EnergyMeter, visible_gpus
from galampi.results.job_file import JobFile
from galampi.results.old_checkpoints import previous_checkpoint
from galampi.results.parameter_sketch import ConsensusDistance, Sketch
from galampi.results.reader import RankFile, Run, Table, open_run
from galampi.results.run_folder import new_folder
from galampi.results.schema import SCHEMA_VERSION, UpdateRow, flush_period_s
from galampi.results.writer import Position, RankWriter, Restart

__all__ = [
    "SCHEMA_VERSION",
    "ConsensusDistance",
    "EnergyMeter",
    "JobFile",
    "Position",
    "RankFile",
    "RankWriter",
    "Restart",
    "Run",
    "Sketch",
    "Table",
    "UpdateRow",
    "flush_period_s",
    "load_checkpoint",
    "new_folder",
    "open_run",
    "previous_checkpoint",
    "save_checkpoint",
    "visible_gpus",
]
