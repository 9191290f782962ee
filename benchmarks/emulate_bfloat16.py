"""Train in bfloat16 on a processor without bfloat16 arithmetic.

Layers compute in float32 from bfloat16 operands and round their results to bfloat16, as processors with bfloat16
arithmetic do. Learning is therefore the same, and speed is not. Takes the arguments of galampi:

    mpirun -n 2 python benchmarks/emulate_bfloat16.py train jobs/pong.toml --precision bfloat16
"""

import sys
from collections.abc import Callable
from typing import Any

import torch

from galampi.__main__ import main
from galampi.learning.networks.layers import Convolution, Dense


def rounded(compute: Callable[..., Any]) -> Callable[..., Any]:
    """Wrap a layer's `forward` or `backward`: it computes in float32, with operands and results in bfloat16."""

    def wrapper(layer: Any, *operands: Any, **options: Any) -> Any:
        wide = [operand.float() for operand in operands]
        results = compute(layer, *wide, **options)
        if results is None:
            # `forward` fills its last operand.
            operands[-1].copy_(wide[-1])
            return None
        return tuple(result if result is None else result.to(torch.bfloat16) for result in results)

    return wrapper


if __name__ == "__main__":
    for layer in (Convolution, Dense):
        layer.forward = rounded(layer.forward)  # type: ignore[method-assign]
        layer.backward = rounded(layer.backward)  # type: ignore[method-assign]
    sys.exit(main())
