"""The bound on the distance between the ranks of a run, which the GALA paper calls an epsilon-ball.

Proposition 1 of Assran et al., "Gossip-based Actor-Learner Architectures for Deep Reinforcement Learning" (NeurIPS
2019, arXiv 1906.04585), for the messages that the run's ranks averaged.

The bound needs `record.every_updates = 1`, and ignores the rounding of compressed messages.
"""

import math
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from galampi.analysis.steps_and_times import Floats, Rows
from galampi.errors import ResultsError
from galampi.job import Job
from galampi.results.parameter_sketch import ConsensusDistance
from galampi.results.reader import RankFile, Run

START = -1
"""Stands for the parameters that all ranks had at the start of the job."""
_MAX_UPDATES = 5_000_000
"""Maximum number of updates of all ranks; each takes up to 800 bytes of memory."""
_NUM_MOMENTS = 300
_NEGLIGIBLE = 1e-6
_MAX_VISITED = 1_000_000
"""Maximum number of updates to go back through, for all moments together; that takes about half a minute."""


class RecordedUpdates(NamedTuple):
    """The updates of all ranks since the last restart, in order of their times.

    An update averages, takes the optimizer step G, and sends the result:

        z <- keep z_before + sum over the messages of share z_sender + G,    keep + sum of shares = 1.

    Algorithm 1 averages after it has sent, which is the same exchange if that average opens the rank's next update.
    Each of the K rounds of an update counts as an update here. The steps of PPO all get the largest norm of their
    update, and a round without an optimizer step has G = 0.
    """

    averages_last: bool
    """Whether an update averages after it has sent."""
    step_norm: Floats
    """[E] Euclidean norm of each update's step G."""
    updates: list[tuple[int, int]]
    """[E] rank of each update, and its number from 1; update u of the files ends with number u K."""
    places: dict[tuple[int, int], int]
    """Index of each update in `updates`; `START` for number 0 of each rank, if the exchange begins with the job."""
    messages: dict[tuple[int, int], list[tuple[int, int, float]]]
    """Averaged messages by (rank, update number): sender, the sender's update number, and share."""

    def origins(self, rank: int, number: int) -> list[tuple[int | None, float]]:
        """Return the places of the updates whose results an update averaged before its step, and their shares.

        The place is None if the files do not hold the update.
        """
        messages = self.messages.get((rank, number - self.averages_last), [])
        own = self.places.get((rank, number - 1)), 1 - sum(share for *_, share in messages)
        return [own, *((self.places.get((sender, sent)), share) for sender, sent, share in messages)]

    def measured_origins(self, rank: int, number: int) -> list[tuple[int | None, float]]:
        """Like `origins`, for the parameters measured after an update."""
        return self.origins(rank, number + 1) if self.averages_last else [(self.places.get((rank, number)), 1.0)]


def read_exchange(run: Run, job: Job) -> RecordedUpdates:
    """Read the exchange of a run since its last restart, as far as the file of each rank goes.

    Raises:
        ResultsError: The files do not hold the exchange.
    """
    num_updates = run.num_optimizer_steps * run.num_rounds * sum(rank.updates.num_rows for rank in run.ranks)
    if num_updates > _MAX_UPDATES:
        raise ResultsError(f"its ranks took {num_updates:,} rounds; the limit for the bound is {_MAX_UPDATES:,}")
    tables = [_read_rank(rank, run.num_optimizer_steps * run.num_rounds, run.num_rounds) for rank in run.ranks]
    messages: dict[tuple[int, int], list[tuple[int, int, float]]] = {}
    for rank, (_, rows) in enumerate(tables):
        columns = (rows[name].tolist() for name in ("update", "sender", "sender_update", "share"))
        for number, *message in zip(*columns, strict=True):
            messages.setdefault((rank, number), []).append(tuple(message))
    rows = {name: np.concatenate([updates[name] for updates, _ in tables]) for name in tables[0][0]}
    order = np.argsort(rows["time_s"], kind="stable")
    ranks = np.repeat(np.arange(len(tables)), [len(updates["update"]) for updates, _ in tables])
    updates = list(zip(ranks[order].tolist(), rows["update"][order].tolist(), strict=True))
    places = {update: place for place, update in enumerate(updates)}
    if not any(rank.restarts.num_rows for rank in run.ranks):
        places |= {(rank, 0): START for rank in range(run.num_ranks)}
    return RecordedUpdates(not job.gossip.traits.has_weights, rows["step_norm"][order], updates, places, messages)


def _read_rank(file: RankFile, num_steps: int, period: int) -> tuple[Rows, Rows]:
    """Return the rows of a rank's updates and messages since its last restart, each update as `num_steps` rows.

    Every row whose number is a multiple of `period` has an optimizer step.
    """
    if int(file.attributes.get("thinning", 1)) != 1:
        raise ResultsError("record.every_updates is not 1, so its files do not list the averaged messages")
    updates, messages = file.updates.read(), file.messages.read()
    last = file.restarts["update"][-1] if file.restarts.num_rows else 0
    updates = {name: values[updates["update"] > last] for name, values in updates.items()}
    messages = {name: values[messages["update"] > last] for name, values in messages.items()}
    lacks_messages = len(updates["update"]) and not len(messages["update"]) and np.ptp(updates["received"])
    if lacks_messages or np.isnan(updates["step_norm"]).any():
        raise ResultsError("an earlier version of galampi did not record all messages and steps")
    numbers = ((updates["update"][:, None] - 1) * num_steps + np.arange(1, num_steps + 1)).ravel()
    times_s = np.interp(numbers, updates["update"] * num_steps, updates["time_s"]) if len(numbers) else np.zeros(0)
    for update, step in (("update", "step"), ("sender_update", "sender_step")):
        # Earlier releases sent one message an update, and recorded no steps.
        messages[update] = (messages[update] - 1) * num_steps + np.maximum(messages[step], 1)
    norms = updates["step_norm"].repeat(num_steps) * (numbers % period == 0)
    norms[: num_steps - 1] = 0  # The first update has only its last step.
    return {"update": numbers, "time_s": times_s, "step_norm": norms}, messages


class Bound(NamedTuple):
    """The bound at K moments with a known distance."""

    moments: NDArray[np.int64]
    """Indices of these moments in the distances."""
    values: Floats
    """The proposition's bound on the norm of all ranks' differences to their mean, stacked."""
    sharp: Floats
    """The sum of `values` before its factors are replaced by alpha beta^(k+1-s); never above `values`."""
    alpha: float
    beta: float


def bound(run: Run, job: Job, distance: ConsensusDistance) -> Bound | str:
    """Compute the bound on the consensus distance, or return the reason it cannot be computed.

        ||X(k+1) - mean X(k+1)||  <=  sum over s <= k of r(k+1, s) ||G(s)||
                                  <=  alpha sum over s <= k of beta^(k+1-s) ||G(s)||

    X are the parameters of all ranks. k counts the updates of all ranks, one after the other, so G(s) is one optimizer
    step of one rank. r(k+1, s) is how much of that step still is a difference between the ranks: the averagings after
    it are a product Phi of matrices, with a virtual node for every message under way as in the paper, and r is the norm
    of Phi's column without its mean. alpha and beta are the pair of the smallest radius alpha beta / (1 - beta) that
    covers every r of the moments computed. So both hold for any directions of the steps, whatever the speed, weights
    and delays of the ranks were, up to terms of a millionth.

    The bound is computed at up to 300 of the moments with a known distance, and at fewer where messages mix so slowly
    that it would take long.
    """
    if not job.gossip.traits.gossips:
        return f"gossip.method is {job.gossip.method}: no messages are averaged"
    if job.gossip.is_own:
        return f"gossip.method is {job.gossip.method}, which may change the parameters in ways that are not recorded"
    try:
        exchange = read_exchange(run, job)
    except ResultsError as error:
        return str(error)
    chosen = np.unique(np.linspace(0, len(distance.at) - 1, min(_NUM_MOMENTS, len(distance.at))).astype(np.int64))
    # In random order after the last one, so that the moments are spread over the run if there is no time for all.
    order = [chosen[-1], *np.random.default_rng(0).permutation(chosen[:-1])]
    found: list[tuple[int, int, float]] = []
    greatest = np.zeros(len(exchange.step_norm))
    num_visited = 0
    for moment in order:
        numbers = (distance.updates[moment] * run.num_optimizer_steps * run.num_rounds).tolist()
        remaining, is_all = remaining_steps(exchange, numbers, _MAX_VISITED - num_visited)
        num_visited += len(remaining)
        if num_visited >= _MAX_VISITED:
            break
        if not is_all:
            continue
        steps, norms = np.array([*remaining], np.int64), np.array([*remaining.values()])
        # Clocks of ranks differ, so a step may seem newer than the parameters that it is part of.
        latest = max(*(exchange.places[update] for update in enumerate(numbers)), *remaining)
        found.append((int(moment), latest, float(norms @ exchange.step_norm[steps])))
        np.maximum.at(greatest, latest - steps, norms)
    if not found:
        if num_visited >= _MAX_VISITED:
            return f"messages mix so slowly that the bound would depend on more than {_MAX_VISITED:,} earlier updates"
        return "too few updates since the last restart"
    if not greatest.any():
        return "every measured distance between the ranks is 0"
    alpha, beta = constants(greatest)
    values = [0.0]
    for norm in exchange.step_norm.tolist():
        values.append(beta * (values[-1] + alpha * norm))
    moments, newest, sharp = zip(*sorted(found), strict=True)
    bounds = np.array(values)[1:][list(newest)]
    return Bound(np.array(moments), bounds, np.array(sharp), alpha, beta)


def remaining_steps(exchange: RecordedUpdates, numbers: list[int], max_visited: int) -> tuple[dict[int, float], bool]:
    """Return which steps are still a difference between the ranks' parameters, and how much of each.

    Goes back from the parameters, measured after updates of the given numbers, through every averaging they came from,
    as far as anything is left.

    Returns:
        Place of an update -> norm r of its step in the differences of the parameters to their mean; and whether these
        are all, so that nothing is left of other steps and of parameters from before the exchange.
    """
    center = np.eye(len(numbers)) - 1 / len(numbers)
    origins = [
        (origin, share * center[rank])
        for rank, number in enumerate(numbers)
        for origin, share in exchange.measured_origins(rank, number)
    ]
    columns: dict[int, Floats] = {}
    open_ends: dict[int, Floats] = {}
    is_all = True
    while is_all:
        for origin, part in origins:
            if origin is None:
                is_all = False
            elif origin != START:
                open_ends[origin] = open_ends.get(origin, 0) + part
        if not open_ends:
            break
        update = max(open_ends)
        column = open_ends.pop(update)
        origins = []
        if math.sqrt(column @ column) > _NEGLIGIBLE:
            columns[update] = columns.get(update, 0) + column
            origins = [(origin, share * column) for origin, share in exchange.origins(*exchange.updates[update])]
            is_all = len(columns) < max_visited
    return {update: math.sqrt(column @ column) for update, column in columns.items()}, is_all


def constants(norms: Floats) -> tuple[float, float]:
    """Return alpha and beta with alpha beta^m >= norms[m - 1] for m = 1, 2, ..., of all such pairs the tightest.

    That is the pair with the smallest alpha beta / (1 - beta), the limit of the bound for optimizer steps of norm 1.
    """
    betas = 1 - np.logspace(-5, -0.005, 600)
    # Only nonzero norms constrain the pair; a slow exchange has many of them.
    m = np.flatnonzero(norms) + 1
    log_norms = np.log(norms[m - 1])
    log_alpha = np.array([(log_norms - m * log_beta).max() for log_beta in np.log(betas)])
    log_radius = log_alpha + np.log(betas) - np.log1p(-betas)
    best = int(np.argmin(log_radius))
    return float(np.exp(log_alpha[best])), float(betas[best])
