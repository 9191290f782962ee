"""Muon (Jordan et al. 2024) for the matrices of the hidden layers, and Adam for the rest. Needs torch 2.9."""

import torch
from torch import nn


def make_optimizers(parameters: list[tuple[str, nn.Parameter]], lr: float) -> list[torch.optim.Optimizer]:
    """Return both optimizers. With `match_rms_adamw`, Muon takes Adam's learning rate."""
    hidden = {name: each for name, each in parameters if name.startswith("trunks.") and each.ndim == 2}
    others = [each for name, each in parameters if name not in hidden]
    muon = torch.optim.Muon(hidden.values(), lr=lr, weight_decay=0.0, adjust_lr_fn="match_rms_adamw")
    return [muon, torch.optim.Adam(others, lr=lr, eps=1e-5)]
