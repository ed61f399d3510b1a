"""The table in ``tests/regression/__init__.py`` lists only existing tests, and lists every test in this package."""

import ast
import re
from pathlib import Path

import tests.regression

HERE = Path(__file__).parent
ROOT = HERE.parents[1]
TEST_REFERENCE = re.compile(r"(?:(tests/\S+/)|\s)(test_\w+\.py)::(test_\w+)(?:\[(\w+)\])?")


def defined_tests(path: Path) -> set[str]:
    nodes = ast.walk(ast.parse(path.read_text()))
    functions = (node for node in nodes if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef))
    return {function.name for function in functions if function.name.startswith("test_")}


def table_entries() -> list[tuple[str, str, str, str]]:
    return TEST_REFERENCE.findall(tests.regression.__doc__ or "")


def test_listed_tests_exist() -> None:
    for directory, file, name, script in table_entries():
        path = ROOT / directory / file if directory else HERE / file
        assert name in defined_tests(path), f"{path.name}::{name}"
        assert not script or list((path.parent / "testdata").glob(f"{script}.*")), script


def test_every_regression_test_is_listed() -> None:
    listed = {(file, name) for directory, file, name, _ in table_entries() if not directory}
    defined = {(path.name, name) for path in HERE.glob("test_*.py") for name in defined_tests(path)}
    assert defined - listed == {(Path(__file__).name, name) for name in defined_tests(Path(__file__))}
