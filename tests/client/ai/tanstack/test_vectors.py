"""The rules for TanStack AI. ``client/js/test/tanstack_vectors.test.mjs`` runs the same vectors."""

import json
from copy import deepcopy
from pathlib import Path
from typing import Any

import pytest

from durable_streams_client.ai import ag_ui_run_input
from durable_streams_client.ai.chats.errors import RequestError
from durable_streams_client.ai.tanstack.compaction import select_retained
from durable_streams_client.ai.tanstack.prompt import to_prompt
from durable_streams_client.ai.tanstack.requests import parse_request, plan_request
from durable_streams_client.ai.tanstack.transcript import Transcript
from durable_streams_client.types import START
from tests.support.chats import create_context

SUITE = json.loads((Path(__file__).parents[1] / "vectors" / "tanstack.json").read_text())
ANSWERS = json.loads((Path(__file__).parents[1] / "vectors" / "tanstack_answers.json").read_text())


def apply_request(vector: dict[str, Any]) -> dict[str, Any]:
    log = Transcript("chat")
    for name in vector["chat"]:
        log.extend(deepcopy(SUITE["events"][name]), START)
    sent = [name[1:] if name.startswith("#") else SUITE["messages"][name] for name in vector["request"]["messages"]]
    body = {**vector["request"], "messages": sent}
    log.extend(plan_request(log, parse_request(body), vector.get("clientTools", ()), "ann"), START)
    messages = log.build_messages()
    resume = ag_ui_run_input(create_context("chat", body, messages)).get("resume") or ()
    return {
        "messages": [message["parts"][0]["content"] for message in messages],
        "outputs": {
            part["id"]: part["output"] for message in messages for part in message["parts"] if "output" in part
        },
        "approvals": {entry["interruptId"]: entry["payload"]["approved"] for entry in resume},
    }


@pytest.mark.parametrize("vector", SUITE["vectors"], ids=lambda vector: vector["name"])
def test_request_has_expected_result(vector: dict[str, Any]) -> None:
    result = vector["result"]
    if "status" in result:
        with pytest.raises(RequestError, match=result["error"]) as raised:
            apply_request(vector)
        assert raised.value.status == result["status"]
    else:
        assert apply_request(vector) == {"outputs": {}, "approvals": {}, **result}


@pytest.mark.parametrize("vector", ANSWERS["prompts"], ids=lambda vector: vector["name"])
def test_prompt_has_expected_parts(vector: dict[str, Any]) -> None:
    def build_chat(names: list[str], tanstack: object) -> list[Any]:
        parts = [ANSWERS["parts"][name] for name in names]
        answer = {"id": "a", "role": "assistant", "parts": parts, "metadata": {"tanstack": tanstack}}
        return [answer, SUITE["messages"]["q1"]]

    answer, *_, question = to_prompt(build_chat(vector["stored"], vector["tanstack"]))
    assert [answer, question] == build_chat(vector["prompt"], {})


@pytest.mark.parametrize("vector", ANSWERS["compactions"], ids=lambda vector: vector["name"])
def test_compaction_retains_expected_events(vector: dict[str, Any]) -> None:
    events = [{**ANSWERS["events"][name], "timestamp": index} for index, name in enumerate(vector["events"])]
    assert [event["timestamp"] for event in select_retained(events)] == vector["retained"]
