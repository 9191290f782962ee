"""Entry point: run a command, print its error in one line, and end the whole job when one rank fails."""

import sys
from types import TracebackType

from galampi import exit_codes
from galampi.errors import UserError
from galampi.runtime.launcher import launched_rank, prepare_libraries
from galampi.runtime.mpi_start import abort_job, end_job, wait_for_rank_0_message
from galampi.runtime.streams import is_output_error, mute_output, prepare_streams


def main() -> int:
    """Run the command of this process and return its exit code."""
    prepare_streams()
    prepare_libraries()
    _hide_hdf5_close_errors()
    # Rank 0 alone prints help and mistakes.
    rank = launched_rank()
    if rank > 0 and not {"-h", "--help", "--help-settings", "--version"}.isdisjoint(sys.argv[1:]):
        return exit_codes.OK
    try:
        # This import takes a moment, in which Ctrl-C must work.
        from galampi.cli import run

        code = run(sys.argv[1:])
        sys.stdout.flush()
        return code
    except UserError as error:
        if rank == 0:
            print(f"galampi: {error}", file=sys.stderr, flush=True)
        # Open MPI's launcher kills all ranks at the first non-zero exit.
        wait_for_rank_0_message()
        return exit_codes.USER_ERROR
    except SystemExit:
        raise
    except KeyboardInterrupt:
        if rank == 0:
            print("galampi: interrupted", file=sys.stderr, flush=True)
        end_job(exit_codes.INTERRUPTED)
        return exit_codes.INTERRUPTED
    except BaseException as error:
        if is_output_error(error):
            mute_output(error)
        else:
            abort_job(error)
        return exit_codes.FAILED


def _hide_hdf5_close_errors() -> None:
    """Hide errors of h5py objects that are deleted after a failed write: the write itself has raised the error.

    h5py prints such an error twice, once with a traceback and once as ignored.
    """

    def print_exception(kind: type[BaseException], error: BaseException, trace: TracebackType | None) -> None:
        if "decrement id ref count" not in str(error):
            sys.__excepthook__(kind, error, trace)

    def print_unraisable(unraisable: sys.UnraisableHookArgs) -> None:
        if "h5py" not in f"{unraisable.err_msg} {unraisable.object!r}":
            sys.__unraisablehook__(unraisable)

    sys.excepthook, sys.unraisablehook = print_exception, print_unraisable


if __name__ == "__main__":
    sys.exit(main())
