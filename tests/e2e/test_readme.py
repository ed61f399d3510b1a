"""Tests that run the README's tutorials and compare their output with the README. They need curl and jq."""

from collections.abc import Callable

import pytest

from tests.e2e.readme_runner import README, TOURS, commands, masked, section

pytestmark = pytest.mark.nightly(part="docs")


@pytest.mark.parametrize(("heading", "tutorial"), TOURS.items(), ids=["one node", "a shell", "three nodes", "secure"])
def test_the_tour_prints_what_readme_shows(heading: str, tutorial: Callable[[str], str]) -> None:
    readme = README.read_text()
    assert masked(tutorial(readme)) == masked(section(readme, heading))


def test_a_command_begins_with_a_dollar() -> None:
    assert commands("$ one\noutput\n$ two\n") == ["one", "two"]


def test_appends_that_were_read_together_are_shown_as_if_they_were_not() -> None:
    assert masked("data:one,\ndata:two,\n") == masked("data:one,two,\n")
