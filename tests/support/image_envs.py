"""Small tasks with images of 36 x 36 pixels, the smallest that are centred."""

import gymnasium as gym
import numpy as np
import torch

SIDE = 36


class Corners(gym.Env):
    """Name the corner in which a square lies, for a reward of 1; an episode has ten squares.

    `background` is one of:

        still       one texture
        level       a texture that another one replaces for good after `level_steps` steps
        scrolling   a texture that moves by a pixel each step
        flashing    a dark or a bright texture, by chance
        noise       new random pixels at each step

    Without `has_square` the image says nothing, and action 2 is always right.
    """

    action_space = gym.spaces.Discrete(4)

    def __init__(self, background="still", has_square=True, level_steps=200, dtype="uint8", in_dict=False):
        self.background, self.has_square, self.level_steps, self.in_dict = background, has_square, level_steps, in_dict
        self.image_space = gym.spaces.Box(0, 255, (SIDE, SIDE, 1), dtype)
        clock = gym.spaces.Box(0, 10, (1,))
        self.observation_space = gym.spaces.Dict(clock=clock, image=self.image_space) if in_dict else self.image_space
        self.textures = np.random.default_rng(0).integers(0, 100, (2, SIDE, SIDE)) + np.array([20, 100])[:, None, None]
        self.num_steps = 0

    def reset(self, *, seed=None, options=None):
        super().reset(seed=seed)
        self.now = 0
        return self.observe(), {}

    def step(self, action):
        reward = float(action == self.corner)
        self.now += 1
        self.num_steps += 1
        return self.observe(), reward, self.now == 10, False, {}

    def observe(self):
        image = self.draw_background().astype(self.image_space.dtype)
        self.corner = int(self.np_random.integers(4)) if self.has_square else 2
        if self.has_square:
            row, column = (6 + 20 * each for each in divmod(self.corner, 2))
            image[row : row + 4, column : column + 4] = 255
        return {"clock": np.float32([self.now]), "image": image[..., None]} if self.in_dict else image[..., None]

    def draw_background(self):
        if self.background == "noise":
            return self.np_random.integers(0, 200, (SIDE, SIDE))
        if self.background == "scrolling":
            return np.roll(self.textures[0], self.num_steps, 1)
        if self.background == "flashing":
            return self.textures[self.np_random.integers(2)]
        return self.textures[int(self.background == "level" and self.num_steps >= self.level_steps)]


class Pixels(torch.nn.Sequential):
    """A user's network for an image."""

    def __init__(self, encoding):
        super().__init__(torch.nn.Flatten(), torch.nn.Linear(int(np.prod(encoding.shape)), 8))


class Sky(Corners):
    """`Corners` on a plain background."""

    def __init__(self, gray):
        super().__init__()
        self.textures[:] = gray
