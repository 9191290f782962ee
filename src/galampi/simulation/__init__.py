"""Simulation of jobs with up to thousands of ranks in virtual time.

Simulated ranks run the code of `galampi.gossip` over mailboxes in the memory of one process.
"""
