"""The tests that CONTRIBUTING.md names for the promises of the README."""

import ast
import re
from pathlib import Path

TESTS = Path(__file__).parents[1]


def test_every_promise_has_a_test_that_is_not_slow() -> None:
    named = re.findall(r"`(\S+\.py)::(\w+)`", (TESTS.parent / "CONTRIBUTING.md").read_text())
    assert named
    for file, name in named:
        module = ast.parse((TESTS / file).read_text()).body
        functions = {node.name: node for node in module if isinstance(node, ast.FunctionDef)}
        assert name in functions, f"{file} has no {name}"
        marks = [ast.unparse(node) for node in functions[name].decorator_list]
        marks += [text for node in module if (text := ast.unparse(node)).startswith("pytestmark")]
        # Some cases of a parametrized test may be slow.
        assert not [mark for mark in marks if "mark.slow" in mark and "parametrize" not in mark], f"{name} is slow"
