"""Tests that run the README's tutorials and compare their output with the README. They need curl and jq."""

from collections.abc import Callable

import pytest

from tests.e2e.readme_runner import README, TUTORIALS, get_section, normalize_output, parse_commands

pytestmark = pytest.mark.nightly(part="docs")


@pytest.mark.parametrize(
    ("heading", "tutorial"), TUTORIALS.items(), ids=["one node", "a shell", "three nodes", "secure"]
)
def test_tutorial_output_matches_readme(heading: str, tutorial: Callable[[str], str]) -> None:
    readme = README.read_text()
    assert normalize_output(tutorial(readme)) == normalize_output(get_section(readme, heading))


def test_commands_start_with_dollar_prompt() -> None:
    assert parse_commands("$ one\noutput\n$ two\n") == ["one", "two"]


def test_normalization_ignores_sse_batching() -> None:
    assert normalize_output("data:one,\ndata:two,\n") == normalize_output("data:one,two,\n")
