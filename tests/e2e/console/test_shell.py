"""The frame of the console: entry, sign-in, navigation, themes and keyboard operation."""

import pytest

from tests.e2e.console.harness import Console, Deployment, expect

pytestmark = pytest.mark.nightly(part="console")


def test_shortcuts_navigate_and_are_listed(console: Console, deployment: Deployment) -> None:
    page = console.open(deployment)
    navigation = page.get_by_role("navigation", name="Main")
    for keys, label in {"gc": "Cluster", "gu": "Subscriptions", "gs": "Streams"}.items():
        page.keyboard.type(keys)
        expect(navigation.get_by_role("link", name=label)).to_have_attribute("aria-current", "page")
    page.keyboard.press("?")
    expect(page.get_by_role("dialog", name="Keyboard shortcuts")).to_contain_text("Go to Cluster")
    console.check_accessibility()
    console.screenshot("shortcuts")
    page.keyboard.press("Escape")
    expect(page.get_by_role("dialog")).to_have_count(0)
