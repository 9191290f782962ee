"""The `mirror` command: copy the new rows of every run until all are finished or the user leaves."""

from collections.abc import Collection, Sequence
from contextlib import ExitStack, closing, suppress
from pathlib import Path

from galampi.analysis.mirror.destination import OpenDestination
from galampi.analysis.mirror.rows import RankRows
from galampi.analysis.polling import poll_runs, terminated_as_interrupted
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
        UserError: A run or a destination cannot be opened. A later error does not end the mirrors of other runs, and is
            raised at the end.
    """
    # A run that is given twice, as by a link, is mirrored once.
    folders = list({path.resolve(): path for path in (*to_come, *paths)}.values())
    failures: list[UserError] = []
    with suppress(KeyboardInterrupt), terminated_as_interrupted(), ExitStack() as stack:

        def open_mirror(path: Path) -> RunMirror:
            return stack.enter_context(RunMirror(open_run(path), destinations, num_ranks))

        def write(path: Path) -> str:
            if path not in mirrors:
                if not has_begun(path):
                    return "missing"
                mirrors[path] = open_mirror(path)
            try:
                if (status := mirrors[path].write_new()) == "finished":
                    mirrors[path].close()  # A process can have only a limited number of open files.
            except ResultsError:
                raise
            except UserError as error:  # The destination may hold a part of a row, so it gets no second try.
                failures.append(error)
                if len(folders) > 1:
                    print(f"{error}; {path} is no longer mirrored", flush=True)
                del mirrors[path]
                return "finished"
            return status

        try:
            mirrors = {path: open_mirror(path) for path in folders if path in paths}
            printed = dict.fromkeys(folders, "missing")
            for states in poll_runs(folders, write, PERIOD_S):
                for path, each in mirrors.items():
                    if states[path] != printed[path]:
                        print(f"{path}: {states[path]}, {each.num_events:,} events so far", flush=True)
                printed = dict(states)
        except KeyboardInterrupt:
            print("stopping: writing the remaining rows; press Ctrl-C again to quit at once", flush=True)
            raise
        if failures:
            raise failures[-1]
