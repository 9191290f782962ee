"""D-PSGD (Lian et al. 2017, arXiv 1705.09056, Algorithm 1): average with the neighbours, and take a step."""

from galampi.gossip import Method, Step


class DPSGD(Method):
    """x_i <- sum_j w_ij x_j - rate g_i(x_i).

    If the data of the ranks differ, each stays off the optimum by an amount that falls with the learning rate.
    """

    def before_step(self, step: Step) -> None:
        """Average the parameters at which the ranks have computed their gradients."""
        self.mix(self.parameters)
