"""The `mirror` command: copy the new rows of every run until all are finished or the user leaves."""

import time
from collections import defaultdict
from collections.abc import Collection, Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager, suppress
from pathlib import Path

from galampi.analysis.mirror.destination import OpenDestination
from galampi.analysis.mirror.rows import RankRows
from galampi.analysis.polling import PassingErrors, terminated_as_interrupted
from galampi.errors import ResultsError, UserError
from galampi.results.reader import Run, open_run
from galampi.results.run_folder import has_begun

PERIOD_S = 5.0


class RunMirror(ExitStack):
    """One run and its destinations, which are closed at the end of a `with` statement.

    Attributes:
        num_events: Number of rows written, over all destinations.
    """

    def __init__(self, run: Run, destinations: Sequence[OpenDestination], num_ranks: int | None = None) -> None:
        """Open the destinations, without writing rows, of the first `num_ranks` ranks or of all."""
        super().__init__()
        self.num_events = 0
        self._path, self._num_ranks = run.path, num_ranks
        self._rows: dict[int, RankRows] = {}
        try:
            self._destinations = [self.enter_context(closing(open_one(run))) for open_one in destinations]
        except BaseException:
            self.close()
            raise

    def write_new(self) -> str:
        """Write new rows, and return the run's status as it was before they were read; see `Destination.write`."""
        run = open_run(self._path)
        ranks = [file for file in run.all_ranks if self._num_ranks is None or file.rank < self._num_ranks]
        self._rows = {file.rank: RankRows(file, self._rows.get(file.rank)) for file in ranks if file.exists}
        self.num_events += sum(each.write(run, list(self._rows.values())) for each in self._destinations)
        return run.status


def mirror(
    paths: Collection[Path],
    destinations: Sequence[OpenDestination],
    num_ranks: int | None = None,
    *,
    to_come: Collection[Path] = (),
) -> None:
    """Mirror runs until all are finished or the user interrupts, and print new statuses of the runs.

    Args:
        paths: Folders of the runs.
        destinations: Functions that open the destinations of a run.
        num_ranks: Number of ranks of each run to mirror, from rank 0; None for all.
        to_come: Folders of runs that are mirrored as soon as they have begun.

    Raises:
        UserError: A run or a destination cannot be opened. Later errors end only the mirror of their run, and the last
            of them is raised at the end; files that a resume replaces may be unreadable for a minute.
    """
    with suppress(KeyboardInterrupt), terminated_as_interrupted(), ExitStack() as stack, _explain_interrupt():

        def open_mirror(path: Path) -> RunMirror:
            return stack.enter_context(RunMirror(open_run(path), destinations, num_ranks))

        # By resolved path, so that a run that is given twice, as by a link, is mirrored once.
        active: dict[Path, Path] = {}
        for path in (*paths, *to_come):
            active.setdefault(path.resolve(), path)
        mirrors = {key: open_mirror(path) for key, path in active.items() if path in paths}
        errors: dict[Path, PassingErrors] = defaultdict(PassingErrors)
        statuses: dict[Path, str] = {}
        num_runs, failure = len(active), None
        while True:
            for key, path in list(active.items()):
                if key not in mirrors and not has_begun(path):
                    continue
                try:
                    if key not in mirrors:
                        mirrors[key] = open_mirror(path)
                    status = mirrors[key].write_new()
                    if status == "finished":
                        # Close finished runs: a process can have only a limited number of open files.
                        del active[key]
                        mirrors[key].close()
                    errors[key].clear()
                except UserError as error:
                    # A resume may be replacing the files, or a server be unreachable when a run begins.
                    may_pass = isinstance(error, ResultsError) or key not in mirrors
                    if may_pass and not errors[key].is_lasting():
                        continue
                    if num_runs == 1:
                        raise
                    active.pop(key, None)
                    failure = error
                    print(f"{error}; {path} is no longer mirrored", flush=True)
                    continue
                if status != statuses.get(key):
                    statuses[key] = status
                    print(f"{path}: {status}, {mirrors[key].num_events:,} events so far", flush=True)
            if not active:
                break
            time.sleep(PERIOD_S)
        if failure is not None:
            raise failure


@contextmanager
def _explain_interrupt() -> Iterator[None]:
    try:
        yield
    except KeyboardInterrupt:
        print("stopping: writing the remaining rows; press Ctrl-C again to quit at once", flush=True)
        raise
