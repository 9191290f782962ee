"""A controller of one episode affects neither other episodes nor the simulators."""

import random
import sys
import threading

import numpy as np
import pytest
import torch

from galampi.environments.controller import Controller, ControllerError
from galampi.errors import UserError

COUNTER = """
class Counter:
    total = 0
    def __call__(self, observation, info):
        self.total += 1
        return self.total
"""
COUNTING = {
    "class": "control = Counter",
    "object": "control = Counter()",
    "method": "control = Counter().__call__",
    "partial": "import functools\ncontrol = functools.partial(Counter())",
    "object of the module": "counter = Counter()\ndef control(o, i): return counter(o, i)",
    "global": "n = 0\ndef control(o, i):\n global n\n n += 1\n return n",
    "late global": "def control(o, i):\n global n\n n = globals().get('n', 0) + 1\n return n",
    "closure": "def make():\n n = 0\n def act(o, i):\n  nonlocal n\n  n += 1\n  return n\n return act\ncontrol=make()",
    "default argument": "def control(o, i, seen=[]):\n seen.append(o)\n return len(seen)",
    "attribute of a function": "def control(o, i):\n control.n = getattr(control, 'n', 0) + 1\n return control.n",
    "list of a base class": (
        "class Base:\n seen = []\n @classmethod\n def add(cls):\n  cls.seen.append(0)\n  return len(cls.seen)\n"
        "class control(Base):\n def __call__(self, o, i): return super().add()"
    ),
    "number of a class": "class control:\n n = 0\n def __call__(self, o, i):\n  control.n += 1\n  return control.n",
    "other module": "import parts\ndef control(o, i): return parts.counter(o, i)",
    "function of another module": "from parts import count as control",
    "decorated": "import torch\ncounter = Counter()\n@torch.no_grad()\ndef control(o, i): return counter(o, i)",
    "dataclass and enum": (
        "import dataclasses, enum\nclass Mode(enum.Enum):\n ON = 1\n@dataclasses.dataclass\nclass control:\n"
        " seen: list = dataclasses.field(default_factory=list)\n"
        " def __call__(self, o, i):\n  self.seen.append(Mode.ON)\n  return len(self.seen)"
    ),
}


@pytest.fixture
def write(tmp_path, monkeypatch):
    """Return a function that writes the module `rules`, and returns a maker of its controllers."""
    monkeypatch.syspath_prepend(tmp_path)

    def write(source):
        (tmp_path / "parts.py").write_text(f"{COUNTER}\ncounter = Counter()\ndef count(o, i): return counter(o, i)")
        (tmp_path / "rules.py").write_text(f"{COUNTER}\n{source}")
        return lambda seed=0: Controller("rules:control", {}, seed, "the controller")

    for name in ("rules", "parts"):
        monkeypatch.delitem(sys.modules, name, raising=False)
    yield write
    for name in ("rules", "parts"):
        sys.modules.pop(name, None)


@pytest.mark.parametrize("source", COUNTING.values(), ids=COUNTING)
def test_episodes_share_no_state_side_by_side_or_in_turn(write, source, caplog):
    make = write(source)
    first, second = make(), make()
    assert [each(0, {}) for each in (first, first, second, first, second)] == [1, 2, 1, 3, 2]
    assert make()(0, {}) == 1
    assert not caplog.text


def test_module_keeps_its_own_variables_and_runs_once(write, capsys):
    make = write("print('loading')\nseen = []\ndef control(o, i): seen.append(o)")
    make()(1, {})
    make()(2, {})
    assert sys.modules["rules"].seen == []
    assert capsys.readouterr().out == "loading\n"


@pytest.mark.parametrize(
    ("name", "source"),
    [
        ("steps", "steps = (n for n in range(1, 9))\ndef control(o, i): return next(steps)"),
        ("only", "import functools\nonly = functools.cache(Counter)\ndef control(o, i): return only()(o, i)"),
    ],
)
def test_state_that_cannot_be_copied_is_named(write, caplog, name, source):
    make = write(source)
    assert [make()(0, {}), make()(0, {})] == [1, 2]
    assert caplog.text.count(f"episodes share the state of {name},") == 1


def test_controller_writes_into_copies_of_observation_and_info(write):
    make = write("def control(o, i):\n o['level'] -= 5\n i['prices'].pop()\n return i.pop('solver')")
    observation, info = {"level": np.ones(1)}, {"prices": [1, 2], "solver": threading.Lock()}
    assert make()(observation, info) is info["solver"]
    assert (observation["level"], info["prices"]) == (1, [1, 2])


def test_controller_has_its_own_global_generators(write):
    def draw_weather(between):
        random.seed(0), np.random.seed(0), torch.manual_seed(0)
        return between(), (random.random(), np.random.rand(), torch.rand(1).item())

    make = write(
        "import numpy, torch\nfrom random import uniform\nnumpy.random.seed(5)\n"
        "def control(o, i): return uniform(0, 1), numpy.random.rand(), torch.rand(1).item()"
    )
    drawn, weather = draw_weather(lambda: make(0)(0, {}))
    assert weather == draw_weather(lambda: None)[1]
    again = make(0)
    assert again(0, {}) == drawn
    assert len({*weather, *drawn, *again(0, {}), *make(1)(0, {})}) == 12


@pytest.mark.parametrize("statement", ["raise RuntimeError('infeasible')", "raise SystemExit('infeasible')"])
def test_exception_fails_only_its_episode(write, statement):
    make = write(f"seen = []\ndef control(o, i):\n seen.append(o)\n if o: {statement}\n return len(seen)")
    with pytest.raises(ControllerError, match=r"the controller, called with .* raises \w+: infeasible"):
        make()(1, {})
    assert make()(0, {}) == 1


@pytest.mark.parametrize(
    ("source", "message"),
    [
        ("control = 3", "has no such class or function"),
        ("class control:\n def __init__(self, gain): ...", "cannot be made without arguments"),
        ("class control: ...", "is not a callable object"),
        ("def control(observation): ...", r"called with \(observation, info\), raises TypeError: too many"),
    ],
)
def test_mistakes_are_refused_before_the_first_step(write, source, message):
    with pytest.raises(UserError, match=message) as raised:
        write(source)()
    assert not isinstance(raised.value, ControllerError)
