"""Benchmarks: speed of training and gossip on this machine, beside other libraries and the machine's limits.

`../bench.py` measures the contestants in turns, each as its own program: `timed_train.py` (galampi), `emulators.py`
(games without a learner), `exchange.py` (gossip without learning), `sf_appo.py` (Sample Factory), and
`../sb3_program.py` (Stable-Baselines3). `figures.py` compares them.
"""
