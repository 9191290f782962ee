"""A controller acts as in a plain loop. Only one that fails the check of its behaviour gets copies of its module."""

import random
import sys
import threading
import time
import types

import gymnasium as gym
import numpy as np
import pytest
import torch

from galampi.environments import controller
from galampi.environments.controller import Controller, ControllerError
from galampi.errors import UserError

SPACE = gym.spaces.Box(-10, 10, (1,))
COUNTER = """
class Counter:
    total = 0
    def __call__(self, observation, info):
        self.total += 1
        return self.total
"""
IN_ITS_MODULE = {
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
    "decorated": "import torch\ncounter = Counter()\n@torch.no_grad()\ndef control(o, i): return counter(o, i)",
    "generator": "steps = (n for n in range(1, 99))\ndef control(o, i): return next(steps)",
    "cache": "import functools\nonly = functools.cache(Counter)\ndef control(o, i): return only()(o, i)",
    "reused array": "import numpy\nn = numpy.zeros(1)\ndef control(o, i): return numpy.add(n, 1, out=n)",
    "beside a module with data": "import parts\ncontrol = parts.Counter()",
}
IN_ANOTHER_MODULE = {
    "other module": "import parts\ndef control(o, i): return parts.counter(o, i)",
    "function of another module": "from parts import count as control",
}
PARTS = f"print('parts')\n{COUNTER}\ncounter = Counter()\ndef count(o, i): return counter(o, i)"


@pytest.fixture
def write(tmp_path, monkeypatch):
    """Return a function that writes the module `rules`, and returns a maker of its controllers."""
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setattr(controller.Findings, "by_controller", {})

    def write(source, space=SPACE):
        (tmp_path / "parts.py").write_text(PARTS)
        (tmp_path / "rules.py").write_text(f"{COUNTER}\n{source}")
        return lambda seed=0, **kwargs: Controller("rules:control", kwargs, space, seed, "the controller")

    for name in ("rules", "parts", "library"):
        monkeypatch.delitem(sys.modules, name, raising=False)
    yield write
    for name in ("rules", "parts", "library"):
        sys.modules.pop(name, None)


def play(make, episodes, is_side_by_side):
    """Return the actions for the observations of each episode."""

    def actions(observations):
        act = make()
        yield from (np.ravel(act(each, {"is_first": not step})).item() for step, each in enumerate(observations))

    if is_side_by_side:
        return np.transpose(list(zip(*map(actions, episodes), strict=True))).tolist()
    return [list(actions(each)) for each in episodes]


in_both_orders = pytest.mark.parametrize("is_side_by_side", [False, True])


@pytest.mark.more
@in_both_orders
@pytest.mark.parametrize("kind", IN_ITS_MODULE | IN_ANOTHER_MODULE)
def test_state_outside_an_instance_is_found_before_it_changes_an_action(write, caplog, capsys, kind, is_side_by_side):
    make = write((IN_ITS_MODULE | IN_ANOTHER_MODULE)[kind])
    assert play(make, np.zeros((3, 5)), is_side_by_side) == [[1, 2, 3, 4, 5]] * 3
    (line,) = caplog.messages
    assert line.endswith("a fresh copy of its module" if kind in IN_ITS_MODULE else "those of yours that it imports")
    assert (capsys.readouterr().out.count("parts") > 1) == (kind in IN_ANOTHER_MODULE)


@in_both_orders
@pytest.mark.parametrize(
    ("action", "observations", "actions"),
    [("int(o < 0) if abs(o) > 1 else n", [0, 2, 0, -2, 0], [0, 0, 0, 1, 1]), ("n + 1", [0] * 12, [0] * 9 + [1] * 3)],
    ids=["thermostat", "schedule"],
)
def test_state_that_shows_late_is_found(write, caplog, action, observations, actions, is_side_by_side):
    make = write(f"n = 0\ndef control(o, i):\n global n\n n = {action}\n return n // {1 if 'o' in action else 10}")
    assert play(make, [observations] * 2, is_side_by_side) == [actions] * 2
    assert "keeps state" in caplog.text


@in_both_orders
@pytest.mark.parametrize(
    "source",
    [
        "class control(Counter):\n def __call__(self, o, i):\n  LOG.append(o)\n  return super().__call__(o, i)",
        "def control(o, i):\n LOG.append(o)\n return o",
        "def control(o, i):\n LOG.append(o)\n return o + 1e-4 * (len(LOG) % 7)",
        "import numpy\ndef control(o, i):\n LOG.append(o)\n return o + 1e-1 * numpy.random.rand()",
    ],
    ids=["class", "function", "warm start", "global generator"],
)
def test_controller_that_repeats_runs_in_its_own_module_and_fills_its_log(
    write, caplog, capsys, source, is_side_by_side
):
    make = write(f"print('loading')\nLOG = []\n{source}")
    np.testing.assert_allclose(play(make, [range(1, 6)] * 3, is_side_by_side), [range(1, 6)] * 3, atol=0.1)
    assert sys.modules["rules"].LOG.count(5) == 3
    assert (capsys.readouterr().out, caplog.text) == ("loading\n", "")


@in_both_orders
def test_controller_that_clears_its_state_needs_copies_only_side_by_side(write, caplog, is_side_by_side):
    make = write("seen = []\ndef control(o, i):\n seen[:] = [o] if i['is_first'] else [*seen, o]\n return sum(seen)")
    assert play(make, [[1, 1, 1], [3, 3, 3]], is_side_by_side) == [[1, 2, 3], [3, 6, 9]]
    assert bool(caplog.text) == is_side_by_side


def test_single_episode_gets_no_further_call(write):
    play(write("LOG = []\ndef control(o, i): return LOG.append(o) or o"), [range(9)], False)
    assert list(range(9)) == sys.modules["rules"].LOG


def test_slow_controller_gets_few_further_calls(write, monkeypatch):
    make = write("LOG = []\ndef control(o, i): return LOG.append(o) or o / 10")
    clock = types.SimpleNamespace(monotonic=lambda: len(getattr(sys.modules["rules"], "LOG", ())), sleep=time.sleep)
    monkeypatch.setattr(controller, "time", clock)  # Each call takes a second.
    play(make, [range(100)] * 4, True)
    assert 400 < len(sys.modules["rules"].LOG) <= 400 + 14


@pytest.mark.more
@in_both_orders
@pytest.mark.parametrize(
    "source",
    [
        "import time\nclass control:\n def __init__(self): self.start = time.monotonic()\n"
        " def __call__(self, o, i): return 100 * (time.monotonic() - self.start)",
        "import numpy\ndef control(o, i): return numpy.random.default_rng().normal(0, 1e6)",
        "import sys\ndef control(o, i):\n sys.modules['library'].n += 1\n return sys.modules['library'].n",
    ],
    ids=["clock", "unseeded generator", "state in a library"],
)
def test_controller_that_no_copy_makes_repeat_is_named(write, caplog, source, is_side_by_side):
    sys.modules["library"] = types.SimpleNamespace(n=0)
    play(write(source), np.zeros((3, 5)), is_side_by_side)
    (line,) = caplog.messages
    assert line.startswith("the controller does not repeat its actions for the same inputs, and runs as it is")


def test_installed_library_is_never_copied_wherever_it_lies(write, tmp_path, monkeypatch, capsys):
    (record := tmp_path / "apps" / "library-1.0.dist-info").mkdir(parents=True)
    (record / "METADATA").write_text("Name: library\nVersion: 1.0\n")
    (record / "RECORD").write_text("library.py,,\n")
    (record.parent / "library.py").write_text("print('library')\nCALLS = []")
    monkeypatch.syspath_prepend(record.parent)
    make = write("import library, parts\ndef control(o, i): return library.CALLS.append(o) or parts.count(o, i)")
    assert play(make, [range(3)] * 2, True) == [[1, 2, 3]] * 2
    assert capsys.readouterr().out.count("library") == 1
    assert sys.modules["library"].CALLS.count(2) == 2


@pytest.mark.filterwarnings("ignore:.*Overriding environment")
def test_copies_leave_modules_and_registry_alone_and_ignore_later_edits(write, monkeypatch):
    monkeypatch.setitem(gym.registry, "Rules-v0", gym.spec("CartPole-v1"))
    make = write("import gymnasium\ngymnasium.register('Rules-v0', Counter)\ncontrol = Counter()")
    play(make, [[0]] * 2, False)
    module = sys.modules["rules"]
    write("raise SyntaxError")
    assert play(make, [[0, 0]] * 2, True) == [[1, 2]] * 2
    assert sys.modules["rules"] is module
    assert gym.registry["Rules-v0"].entry_point is module.Counter


@pytest.fixture(params=["__main__", "__mp_main__"])
def run_script(request, write, monkeypatch):
    """Return a function that runs a script, under its own name or a worker's, and returns a maker of controllers."""

    def run(source):
        write("")
        main = types.ModuleType(request.param)
        for name in ("__main__", request.param):
            monkeypatch.setitem(sys.modules, name, main)
        exec(f"print('script')\n{COUNTER}\n{source}", vars(main))
        return lambda: Controller("__main__:control", {}, SPACE, 0, "it")

    return run


@pytest.mark.more
@pytest.mark.parametrize("kind", sorted(IN_ITS_MODULE.keys() - {"generator", "cache"}))
def test_state_of_a_script_is_copied_and_the_script_never_runs_again(run_script, caplog, capsys, kind):
    make = run_script(IN_ITS_MODULE[kind])
    main = sys.modules["__main__"]
    method = main.Counter.__call__
    assert play(make, np.zeros((3, 5)), True) == [[1, 2, 3, 4, 5]] * 3
    assert "a fresh copy of the variables of your script" in caplog.text
    assert capsys.readouterr().out.count("script") == 1 and main.Counter.__call__ is method


def test_script_whose_state_cannot_be_copied_runs_as_it_is(run_script, caplog):
    assert play(run_script(IN_ITS_MODULE["generator"]), [[0], [0]], False)[0] == [1]
    assert "keep state that galampi cannot copy" in caplog.text


def test_controller_writes_into_copies_of_observation_info_and_arguments(write):
    make = write("def control(o, i, gains):\n o['level'] -= gains.pop()\n i['prices'].pop()\n return i.pop('solver')")
    observation, info, gains = {"level": np.ones(1)}, {"prices": [1, 2], "solver": threading.Lock()}, [5]
    assert make(gains=gains)(observation, info) is info["solver"]
    assert (observation["level"], info["prices"], gains) == (1, [1, 2], [5])


def test_annotations_of_a_controller_need_not_be_imported(write):
    make = write("def control(o, i: OnlyForTypeCheckers): return i['action']")
    assert make()(0, {"action": 1}) == 1


def test_controller_has_its_own_global_generators(write):
    def draw_weather(between):
        random.seed(0), np.random.seed(0), torch.manual_seed(0)
        return between(), (random.random(), np.random.rand(), torch.rand(1).item())

    make = write(
        "import numpy, torch\nfrom random import uniform\nnumpy.random.seed(5)\n"
        "def control(o, i): return uniform(0, 1), numpy.random.rand(), torch.rand(1).item()",
        gym.spaces.Box(0, 1, (3,)),
    )
    drawn, weather = draw_weather(lambda: make(0)(0, {}))
    assert weather == draw_weather(lambda: None)[1]
    again = make(0)
    assert draw_weather(lambda: again(0, {})) == (drawn, weather)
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
