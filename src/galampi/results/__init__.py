"""Write and read the files of a run, and its checkpoints.

Importing this package loads only h5py and numpy, so that commands on a login node start at once.
"""

from galampi.results.reader import RankFile, Run, Table, open_run

__all__ = ["RankFile", "Run", "Table", "open_run"]
