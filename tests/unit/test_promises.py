"""CI runs the tests of the README's promises."""

import ast
from pathlib import Path


def test_no_test_of_a_promise_is_slow() -> None:
    promised = {}
    for file in Path(__file__).parents[1].rglob("test_*.py"):
        module = ast.parse(file.read_text()).body
        of_module = [ast.unparse(node) for node in module if isinstance(node, ast.Assign)]
        for function in (node for node in module if isinstance(node, ast.FunctionDef)):
            marks = [ast.unparse(node) for node in function.decorator_list]
            if "pytest.mark.promise" in marks:
                promised[function.name] = marks + [text for text in of_module if text.startswith("pytestmark")]
    assert promised
    for name, marks in promised.items():
        # Some cases of a parametrized test may be slow.
        assert not [mark for mark in marks if "mark.slow" in mark and "parametrize" not in mark], f"{name} is slow"
