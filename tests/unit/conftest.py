"""Limits torch to one thread, as each rank does by default."""

import torch

torch.set_num_threads(1)
