"""The rows of the state table, which the browser must compute exactly as the server's ``view=state`` does."""

import itertools
import json

import pytest

from tests.e2e.console.harness import Console, Deployment, expect

pytestmark = pytest.mark.nightly(part="console")

MATERIALIZE = """async (json) => {
    const { StateRows } = await import("./views/viewer/state-rows.js");
    const state = new StateRows(null, () => {});
    state.append({ bytes: new TextEncoder().encode(json), nextOffset: "1" });
    return Object.fromEntries([...state.types.get("row")].map(([key, fields]) => [key, Object.fromEntries(fields)]));
}"""


def test_live_events_yield_same_rows_as_state_view(console: Console, open_deployment: Deployment, prefix: str) -> None:
    events = [
        {"type": "row", "key": json.dumps(values), "value": value, "headers": {"operation": "upsert"}}
        for values in itertools.permutations([{"a": 1}, {"b": 2}, {"value": 3}, "text", [4], None], 2)
        for value in values
    ]
    url = f"/v1/stream/{prefix}state"
    open_deployment.http.put(url, json=events).raise_for_status()
    snapshot = open_deployment.http.get(url, params={"view": "state"}).raise_for_status().text

    page = console.open(open_deployment, f"#/streams/{prefix}state")
    # The Content-Security-Policy lets the test import only modules that the page has loaded.
    expect(page.get_by_role("region", name="Stream content")).to_be_visible()
    assert page.evaluate(MATERIALIZE, json.dumps(events)) == page.evaluate(MATERIALIZE, snapshot)
