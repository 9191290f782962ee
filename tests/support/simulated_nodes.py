"""Ranks of one machine that communicate as over a network."""

from pathlib import Path

_MAX_NODES = 5
_AGENT = """#!/bin/sh
host=$1
shift
exec unshare --map-root-user --uts sh -c "hostname $host && { $*; }"
"""


def off_shared_memory(folder: Path) -> dict[str, str]:
    """Return environment variables with which the ranks of one machine communicate as over a network.

    MPICH has a variable for it. Open MPI always keeps the windows of one node in shared memory, so each rank gets a
    simulated node: the agent that should start a daemon on another host starts it here under another host name.

    Args:
        folder: Folder for the agent and the list of nodes, which must exist while ranks start.
    """
    agent, nodes = folder / "agent.sh", folder / "nodes"
    agent.write_text(_AGENT)
    agent.chmod(0o755)
    nodes.write_text("".join(f"node-{number} slots=1\n" for number in range(_MAX_NODES)))
    return {
        "MPIR_CVAR_NOLOCAL": "1",
        # A waiting rank must yield its core to its peer.
        "OMPI_MCA_mpi_yield_when_idle": "1",
        "PRTE_MCA_plm_ssh_agent": str(agent),
        "PRTE_MCA_prte_default_hostfile": str(nodes),
        "PRTE_MCA_rmaps_default_mapping_policy": "ppr:1:node",
    }
