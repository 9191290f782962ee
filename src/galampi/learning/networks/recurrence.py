"""Recurrent layer between trunk and heads."""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Literal

import torch
from torch import Tensor, nn
from torch.utils._pytree import register_dataclass

from galampi.learning.networks.architectures import require_few_weights


@dataclass
class Memory:
    """Hidden states of B simulators, and the steps that reset them.

    Attributes:
        state: [B, S] float32, hidden states before the first of T steps.
        keeps_state: [T, B] bool; False where a step starts from a state of zeros.
    """

    state: Tensor
    keeps_state: Tensor

    def copy(self, num_steps: int) -> Memory:
        """Return a copy that covers only the first `num_steps` steps."""
        return Memory(self.state.clone(), self.keeps_state[:num_steps].clone())


# Captured functions take their arguments apart.
register_dataclass(Memory)


class Recurrence(nn.Module):
    """Recurrent layer: GRU (Cho et al. 2014) or LSTM (Hochreiter & Schmidhuber 1997).

    The cells have the form of torch.nn.GRUCell and torch.nn.LSTMCell, with s the logistic function:

        gru:   r, u = s(W_ru x + U_ru h + b_ru);    n = tanh(W_n x + b_n + r (U_n h + c_n));    h <- (1 - u) n + u h
        lstm:  i, f, o = s(W_ifo x + U_ifo h + b_ifo);    g = tanh(W_g x + U_g h + b_g);    c <- f c + i g;
               h <- o tanh(c)

    Separate networks for policy and value have a cell each. The hidden state holds the h of all cells, then their c.
    Everything is float32, because rounding errors would add up over time.

    Attributes:
        state_size: Length of the hidden state.
        cells: One cell for each trunk.
    """

    def __init__(self, kind: Literal["gru", "lstm"], widths: Sequence[int], size: int) -> None:
        """Create one cell for each of the feature `widths`."""
        super().__init__()
        num_gates = 3 if kind == "gru" else 4
        require_few_weights(num_gates * size * (size + max(widths)), f"network.recurrent_size is {size}")
        self.cells = nn.ModuleList((nn.GRUCell if kind == "gru" else nn.LSTMCell)(width, size) for width in widths)
        self._size, self.state_size = size, size * len(widths) * (1 if kind == "gru" else 2)

    def new_memory(self, num_simulators: int) -> Memory:
        """Return the hidden state of simulators before their first step."""
        state = torch.zeros(num_simulators, self.state_size, device=next(self.parameters()).device)
        return Memory(state, torch.ones(1, num_simulators, dtype=torch.bool))

    def forward(self, features: Sequence[Tensor], memory: Memory) -> tuple[list[Tensor], Tensor]:
        """Compute T steps of B simulators.

        Args:
            features: [T x B, F] for each cell, in time-major order.
            memory: Hidden state for the T steps; it is not changed.

        Returns:
            Outputs [T x B, H] of each cell, and the hidden state [B, S] after the last step.
        """
        state, outputs = memory.state, []
        steps = zip(*(each.to(state).reshape(*memory.keeps_state.shape, -1) for each in features), strict=True)
        for x, keep in zip(steps, memory.keeps_state.to(state.device), strict=True):
            output, state = self.advance(x, torch.where(keep.unsqueeze(1), state, 0))
            outputs.append(output)
        return [torch.cat(each) for each in zip(*outputs, strict=True)], state

    def advance(self, features: Sequence[Tensor], state: Tensor) -> tuple[list[Tensor], Tensor]:
        """Return the outputs [B, H] of each cell and the hidden state [B, S] after one step."""
        states = torch.split(state, self._size, 1)
        outputs, memories = [], []
        for k, (cell, x) in enumerate(zip(self.cells, features, strict=True)):
            if isinstance(cell, nn.LSTMCell):
                output, memory = cell(x, (states[k], states[k + len(self.cells)]))
                memories.append(memory)
            else:
                output = cell(x, states[k])
            outputs.append(output)
        return outputs, torch.cat([*outputs, *memories], 1)
