"""A communicator whose ranks behave as if each had a node of its own."""

from mpi4py import MPI


class SeparateNodes(MPI.Intracomm):
    def Split_type(self, *_: object) -> MPI.Intracomm:  # noqa: N802 mpi4py's name
        return MPI.COMM_SELF.Dup()
