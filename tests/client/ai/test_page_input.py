"""The allow lists and the limits for a page's request. client/js/test/page_input.test.mjs runs the same vectors."""

import json
from copy import deepcopy
from operator import itemgetter
from pathlib import Path
from typing import Any

import pytest

from durable_streams_client.ai import ag_ui_run_input, tanstack_log, ui_requests
from durable_streams_client.ai.ag_ui import MESSAGES_REPLACED
from durable_streams_client.ai.chats import RequestError
from durable_streams_client.ai.ui_transcript import Transcript
from durable_streams_client.types import START

SUITE = json.loads((Path(__file__).parent / "vectors" / "page_input.json").read_text())


def apply(frontend: str, stored: list[Any], body: dict[str, Any]) -> dict[str, Any]:
    """Return everything that the model receives from a request."""
    if frontend == "aiSdk":
        transcript = Transcript()
        transcript.apply(json.loads(transcript.encode(stored, "r", is_update=True, retains_result=False)))
        request = ui_requests.parse_request({"answerId": "new", **body})
        return {"messages": ui_requests.apply_request(transcript, request, "next", ["locate"])}
    log = tanstack_log.ChatLog("chat")
    log.extend([{"type": "CUSTOM", "name": MESSAGES_REPLACED, "value": {"keep": 0, "add": stored}}], START)
    log.extend(SUITE["tanstackResponse"], START)
    log.extend(log.plan_request(tanstack_log.parse_request(body), ["locate"]), START)
    return {"messages": log.build_messages(), "resume": ag_ui_run_input("chat", body, [])["resume"]}


def find_objects(value: object) -> list[dict[str, Any]]:
    """Return the objects in a JSON value, except for those that belong to the application."""
    if isinstance(value, list):
        return [found for child in value for found in find_objects(child)]
    if isinstance(value, dict):
        children = [child for name, child in value.items() if name not in SUITE["applicationFields"]]
        return [value, *find_objects(children)]
    return []


@pytest.mark.parametrize("case", SUITE["injections"], ids=itemgetter("name"))
def test_added_fields_change_nothing(case: dict[str, Any]) -> None:
    expected = apply(case["frontend"], case["stored"], case["request"])
    assert expected["messages"][0] == case["request"]["messages"][0]
    for value in SUITE["values"]:
        body = deepcopy(case["request"])
        for target in find_objects([body["messages"], body.get("resume")]):
            for field in SUITE["fields"]:
                target.setdefault(field, value)
        assert apply(case["frontend"], case["stored"], body) == expected


@pytest.mark.parametrize("case", SUITE["requests"], ids=itemgetter("name"))
def test_request(case: dict[str, Any]) -> None:
    result = case["result"]
    if "status" in result:
        with pytest.raises(RequestError, match=result["error"]) as raised:
            apply(case["frontend"], case["stored"], case["request"])
        assert raised.value.status == result["status"]
    else:
        assert apply(case["frontend"], case["stored"], case["request"])["messages"][0] == result["first"]


def build_questions(prefix: str, size: dict[str, int]) -> list[Any]:
    parts = [{"type": "data-rows", "data": [0] * size["valueCount"]}]
    return [{"id": f"{prefix}{index}", "role": "user", "parts": parts} for index in range(size["messageCount"])]


@pytest.mark.parametrize("frontend", ["aiSdk", "tanstack"])
@pytest.mark.parametrize("case", SUITE["limits"], ids=itemgetter("name"))
def test_limit(frontend: str, case: dict[str, Any]) -> None:
    stored = build_questions("s", case["stored"])
    body = {"messages": build_questions("q", case["sent"])}
    if "error" in case:
        with pytest.raises(RequestError, match=case["error"]) as raised:
            apply(frontend, stored, body)
        assert raised.value.status == 413
    else:
        apply(frontend, stored, body)
