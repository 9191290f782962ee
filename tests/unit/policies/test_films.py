"""Videos of evaluated episodes."""

from dataclasses import replace

import gymnasium as gym
import numpy as np
import pytest

from galampi.errors import UserError
from galampi.policies.evaluation import evaluate
from galampi.policies.stored_policy import find_policy
from galampi.results.evaluation import load_evaluation

pytestmark = pytest.mark.more

FIRE = 1


def test_video_shows_every_step_of_the_first_episode(store, tmp_path) -> None:
    av = pytest.importorskip("av")
    settings = {"environment.repeat_action_probability": "0.25", "environment.frame_padding": "zeros"}
    stored = find_policy(store("ALE/Breakout-v5", settings=settings))
    film = tmp_path / "film.mp4"
    played = evaluate(stored, tmp_path / "e.h5", num_episodes=2, video=film, stuck_after=150)
    first, *_ = played.episodes[played.better]
    # The episode needs rewards, because they reveal a video of a different episode.
    assert first.episodic_return > 0
    with av.open(str(film)) as container:
        stream = container.streams.video[0]
        assert stream.average_rate == 15
        pictures = [frame.to_ndarray(format="rgb24") for frame in container.decode(stream)]
    assert len(pictures) == first.length + 1
    assert pictures[0].shape == (420, 320, 3)
    # The bricks' rows are of six colours, from red to blue.
    red, blue = pictures[0][118, 160].astype(int), pictures[0][182, 160].astype(int)
    assert red[0] > red[2] + 50
    assert blue[2] > blue[0] + 50


@pytest.mark.slow
def test_video_shows_the_better_of_sampled_and_greedy(store, constant_policy, tmp_path) -> None:
    """The video's replay also uses unclipped rewards: an alien of Space Invaders is worth 5 to 30."""
    av = pytest.importorskip("av")
    shoots = find_policy(store("ALE/SpaceInvaders-v5", z=constant_policy("ALE/SpaceInvaders-v5", FIRE)))
    played = evaluate(shoots, tmp_path / "e.h5", num_episodes=1, video=tmp_path / "film.mp4")
    with av.open(str(tmp_path / "film.mp4")) as container:
        num_pictures = sum(1 for _ in container.decode(video=0))
    scores = {way: float(played.returns(way).mean()) for way in played.episodes}
    assert scores["sample"] != scores["greedy"]
    assert scores[played.better] == max(scores.values())
    assert num_pictures == played.episodes[played.better][0].length + 1


class OwnRandomness(gym.Env):
    """An environment whose rewards or episode ends are not determined by the seed and the actions."""

    metadata = {"render_modes": ["rgb_array"], "render_fps": 10}  # noqa: RUF012
    observation_space = gym.spaces.Box(-1, 1, (2,), np.float32)
    action_space = gym.spaces.Discrete(2)
    rng = np.random.default_rng(0)
    random = "rewards"
    num_steps = 0

    def __init__(self, render_mode=None):
        self.render_mode = render_mode

    def reset(self, *, seed=None, options=None):
        self.steps = 0
        return np.zeros(2, np.float32), {}

    def step(self, action):
        self.steps += 1
        OwnRandomness.num_steps += 1
        if self.random == "ends":
            # Without the time limit, an episode that misses the shared step 20 would be played and filmed for minutes.
            return np.zeros(2, np.float32), 1.0, OwnRandomness.num_steps == 20, self.steps == 40, {}
        return np.zeros(2, np.float32), float(self.rng.random()), self.steps == 20, False, {}

    def render(self):
        return np.zeros((31, 33, 3), np.uint8)


def test_environments_without_frames_are_refused_for_video(store, tmp_path, monkeypatch) -> None:
    pytest.importorskip("av")
    gym.register("OwnRandomness-v0", OwnRandomness)
    evaluate(find_policy(store("CartPole-v1")), tmp_path / "e.h5", num_episodes=1, video=tmp_path / "film.mp4")
    before = (tmp_path / "film.mp4").read_bytes()
    try:
        stored = find_policy(store("OwnRandomness-v0"))
        # Its simulators share a counter on purpose.
        stored = replace(stored, job=stored.job.with_environment(own_process=False, vectorization="sync"))
        with pytest.raises(UserError, match="only an environment that its seed determines allows a video"):
            evaluate(stored, tmp_path / "e.h5", video=tmp_path / "film.mp4")
        # An .ogg file reports an unsupported stream only at the end of writing.
        for name in ("film.foo", "film.webm", "film", "film.ogg"):
            with pytest.raises(UserError, match=rf"{name}; it(s name must end in| cannot be written)"):
                evaluate(stored, tmp_path / "other.h5", video=tmp_path / name)
            assert not (tmp_path / name).exists() and not (tmp_path / "other.h5").exists()
        # Step 20 ends the episode. The step counter keeps running during the video's replay.
        monkeypatch.setattr(OwnRandomness, "random", "ends")
        monkeypatch.setattr(OwnRandomness, "num_steps", 0)
        with pytest.raises(UserError, match=r"had terminated False, the first True"):
            evaluate(stored, tmp_path / "e.h5", num_episodes=1, ways=["sample"], video=tmp_path / "film.mp4")
        # The episodes are saved although the video fails.
        assert load_evaluation(tmp_path / "e.h5").episodes["sample"]["length"].tolist() == [20]
        OwnRandomness.metadata["render_modes"] = []
        with pytest.raises(UserError, match=r"OwnRandomness-v0 cannot render"):
            evaluate(stored, tmp_path / "e.h5", video=tmp_path / "film.mp4")
    finally:
        OwnRandomness.metadata["render_modes"] = ["rgb_array"]
        del gym.registry["OwnRandomness-v0"]
    # The existing video is unchanged.
    assert (tmp_path / "film.mp4").read_bytes() == before
    assert not list(tmp_path.glob(".film*"))


class Drawn(gym.Env):
    """An environment that renders as `draws` selects and holds a fake port that no other simulator may use."""

    metadata = {"render_modes": ["rgb_array"], "render_fps": None}  # noqa: RUF012
    observation_space = gym.spaces.Box(-1, 1, (2,), np.float32)
    action_space = gym.spaces.Discrete(2)
    ports: set[int] = set()  # noqa: RUF012

    def __init__(self, number=0, draws="numbers", render_mode=None):
        self.render_mode, self.draws, self.number = render_mode, draws, number
        if number in self.ports:
            raise OSError("Address already in use")
        self.ports.add(number)

    def reset(self, *, seed=None, options=None):
        self.now = 0
        return np.zeros(2, np.float32), {}

    def step(self, action):
        self.now += 1
        return np.zeros(2, np.float32), 1.0, self.now == 4, False, {}

    def render(self):
        if self.draws == "nothing":
            raise RuntimeError("an OpenGL platform library\nhas not been loaded")
        return np.full((8, 8, 3), 0.5 if self.draws == "numbers" else 1.5)

    def close(self):
        self.ports.discard(self.number)


@pytest.fixture
def drawn(store, monkeypatch):
    """Return a function that makes a stored policy for `Drawn` with the given `draws`."""
    monkeypatch.setitem(gym.registry, "Drawn-v0", gym.envs.registration.EnvSpec("Drawn-v0", entry_point=Drawn))
    kwargs = '{{ number = "{{simulator}}", draws = "{draws}" }}'

    def make(draws):
        return find_policy(store("Drawn-v0", settings={"environment.kwargs": kwargs.format(draws=draws)}))

    return make


def test_video_needs_no_additional_simulator(drawn, tmp_path) -> None:
    av = pytest.importorskip("av")
    evaluate(drawn("numbers"), tmp_path / "e.h5", num_episodes=2, video=tmp_path / "film.mp4")
    with av.open(str(tmp_path / "film.mp4")) as container:
        pictures = [frame.to_ndarray(format="rgb24") for frame in container.decode(video=0)]
    assert len(pictures) == 5
    assert abs(int(np.median(pictures[0])) - 128) <= 3
    assert not Drawn.ports


@pytest.mark.parametrize(
    ("draws", "message"),
    [
        ("nothing", r"cannot render: RuntimeError: an OpenGL platform library has not been loaded; .*MUJOCO_GL=egl"),
        ("bright", r"renders float64 of shape \(8, 8, 3\); must be uint8, or numbers from 0 to 1"),
    ],
)
def test_missing_render_modes_are_reported_before_playing(drawn, tmp_path, draws, message) -> None:
    pytest.importorskip("av")
    with pytest.raises(UserError, match=message) as error:
        evaluate(drawn(draws), tmp_path / "e.h5", num_episodes=1, video=tmp_path / "film.mp4")
    assert "\n" not in str(error.value)
    assert not Drawn.ports and not list(tmp_path.glob("*.mp4")) and not (tmp_path / "e.h5").exists()
