"""Writes a video of an episode by repeating its actions in a second simulator that renders frames.

The simulators that the policy plays in render nothing, or only small grey frames.
"""

import itertools
import os
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import numpy as np

from galampi.environments.backends.atari import AtariGames, is_plain_atari
from galampi.environments.backends.single_env import SerialSimulators
from galampi.environments.find_players import is_batched
from galampi.environments.make_env import render_modes
from galampi.environments.workers.parallel import ParallelSimulators
from galampi.environments.workers.pool import call_in_own_process
from galampi.errors import USER_CODE_ERRORS, UserError, import_extra
from galampi.job import EnvironmentSettings
from galampi.job.user_modules import describe_error
from galampi.results.evaluation import EvaluatedEpisode

_Filmed = AtariGames | SerialSimulators | ParallelSimulators
ATARI_FRAMES_PER_S = 60
MIN_HEIGHT = 400
"""Smaller pictures are enlarged by an integer factor."""


def write_video(
    path: Path, environment: EnvironmentSettings, seed: int, job_env_steps: int, episode: EvaluatedEpisode | None
) -> None:
    """Write a video of one episode; an existing file is replaced only once the new one is complete.

    The suffix of `path` names the format. Without `episode`, only test that a video is possible, and leave no
    file. Raise UserError if the encoder is not installed, the file cannot be written, or the environment is a vector
    environment, cannot render, or depends on more than its seed and actions.
    """
    if is_batched(environment):
        raise UserError(
            f"--video: {environment.id} is a vector environment and allows no video: a single simulator might not "
            "reproduce an episode of the batch"
        )
    if path.is_dir():
        raise UserError(f"{path}: cannot be written: it is a folder")
    av = import_extra("av", "video", "--video")
    simulators, frames_per_s = (_make_atari if is_plain_atari(environment) else _make_rendering_simulator)(
        environment, seed
    )
    part = path.with_name(f".{path.stem}.part{path.suffix}")
    with closing(simulators):
        simulators.set_job_env_steps(job_env_steps)
        first = _render(simulators, simulators.reset())
        pictures = itertools.chain([first], _repeat(simulators, episode) if episode else ())
        frames = (av.VideoFrame.from_ndarray(each, format="rgb24") for each in pictures)
        try:
            with av.open(str(part), "w") as container:
                stream = container.add_stream("libx264", rate=frames_per_s, options={"crf": "18"})
                stream.cctx.pix_fmt = "yuv420p"
                stream.cctx.height, stream.cctx.width = first.shape[:2]
                for frame in itertools.chain(frames, [None]):  # None ends the stream.
                    container.mux(stream.encode(frame))
            if episode:
                part.replace(path)
        except (ValueError, OSError) as error:
            # Some known formats, such as .webm and .ogg, cannot hold H.264.
            raise UserError(
                f"--video is {path}; it cannot be written: {describe_error(error)}; its name must end in .mp4, .mkv or "
                "another format that supports H.264"
            ) from None
        finally:
            part.unlink(missing_ok=True)


def _repeat(simulators: _Filmed, episode: EvaluatedEpisode) -> Iterator[np.ndarray]:
    """Repeat the steps of an episode, except one that has failed, and yield a picture after each."""
    for t in range(episode.length - bool(episode.error)):
        step, end = simulators.step(episode.taken[t : t + 1]), episode.end if t == episode.length - 1 else ""
        for name, filmed, recorded in (
            ("reward", step.rewards[0], episode.rewards[t]),
            ("terminated", step.terminated[0], end == "terminated"),
            ("truncated", step.truncated[0] and not step.terminated[0], end == "truncated"),
        ):
            if filmed != recorded:
                raise UserError(
                    f"--video: a second simulator with the same seed and actions had {name} {filmed}, the first "
                    f"{recorded}; only an environment that its seed determines allows a video"
                )
        yield _render(simulators, step.observations)


def _render(simulators: _Filmed, observations: np.ndarray) -> np.ndarray:
    """Return a picture [height, width, 3] uint8, with the even sides that the encoder needs."""
    if isinstance(simulators, AtariGames):
        picture = observations[0].transpose(1, 2, 0)
    else:
        try:
            picture = np.asarray(simulators.render()[0])
        except USER_CODE_ERRORS as error:
            hint = "; without a display set MUJOCO_GL=egl or osmesa" if "OpenGL" in str(error) else ""
            raise UserError(f"--video: the environment cannot render: {describe_error(error)}{hint}") from None
        if picture.dtype.kind == "f" and picture.size and 0 <= picture.min() <= picture.max() <= 1:
            picture = np.rint(255 * picture).astype(np.uint8)
    if picture.ndim != 3 or picture.shape[2] != 3 or picture.dtype != np.uint8 or not picture.size:
        raise UserError(
            f"--video: the environment renders {picture.dtype} of shape {picture.shape}; must be uint8, or numbers "
            "from 0 to 1, of [height, width, 3]"
        )
    scale = -(-MIN_HEIGHT // picture.shape[0])
    picture = picture.repeat(scale, axis=0).repeat(scale, axis=1)
    return np.ascontiguousarray(picture[: picture.shape[0] // 2 * 2, : picture.shape[1] // 2 * 2])


def _make_atari(environment: EnvironmentSettings, seed: int) -> tuple[AtariGames, int]:
    """Return one Atari game that renders in colour and at full size, and its frames per second."""
    environment = environment.model_copy(update={"num_envs": 1})
    games = AtariGames(environment, seed, 1, img_height=210, img_width=160, grayscale=False, stack_num=1)
    return games, max(1, round(ATARI_FRAMES_PER_S / environment.frame_skip))


def _make_rendering_simulator(environment: EnvironmentSettings, seed: int) -> tuple[_Filmed, int]:
    modes, frames_per_s = call_in_own_process(render_modes, environment)
    if "rgb_array" not in modes:
        raise UserError(f"--video: {environment.id} cannot render: it has no render mode 'rgb_array'")
    # No window is opened; without this SDL would complain about a missing display.
    os.environ.setdefault("SDL_VIDEODRIVER", "dummy")
    one, rate = environment.model_copy(update={"num_envs": 1}), max(1, round(frames_per_s))
    if one.has_own_process:
        return ParallelSimulators(one, 0, seed, 1, render_mode="rgb_array"), rate
    return SerialSimulators(one, [0], 0, seed, render_mode="rgb_array"), rate
