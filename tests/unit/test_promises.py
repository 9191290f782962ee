"""The tests that CONTRIBUTING.md names for the promises of the README."""

import ast

from support.promises import promised_tests


def test_every_promise_has_a_test_that_is_not_slow() -> None:
    named = promised_tests()
    assert named
    for file, name in named:
        module = ast.parse(file.read_text()).body
        functions = {node.name: node for node in module if isinstance(node, ast.FunctionDef)}
        assert name in functions, f"{file} has no {name}"
        marks = [ast.unparse(node) for node in functions[name].decorator_list]
        marks += [text for node in module if (text := ast.unparse(node)).startswith("pytestmark")]
        # Some cases of a parametrized test may be slow.
        assert not [mark for mark in marks if "mark.slow" in mark and "parametrize" not in mark], f"{name} is slow"
