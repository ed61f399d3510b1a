"""The AI SDK's request rules. client/js/test/ai_sdk_vectors.test.mjs runs the same vectors in JavaScript."""

import json
from copy import deepcopy
from operator import itemgetter
from pathlib import Path
from typing import Any

import pytest

from durable_streams_client.ai.ai_sdk.messages import UIMessageBuilder, end_chunks
from durable_streams_client.ai.ai_sdk.progress import ResponseMeter
from durable_streams_client.ai.ai_sdk.requests import apply_request, model_messages, parse_request
from durable_streams_client.ai.ai_sdk.transcript import RecordHeader, Transcript
from durable_streams_client.ai.chats.errors import RequestError
from durable_streams_client.ai.chats.throttled_log import ThrottledLog

VECTORS = json.loads((Path(__file__).parents[1] / "vectors" / "ai_sdk.json").read_text())


def look_up(names: list[str]) -> list[Any]:
    return [name[1:] if name.startswith("#") else deepcopy(VECTORS["messages"][name]) for name in names]


def build_transcript(stored: list[dict[str, list[str]]]) -> Transcript:
    transcript = Transcript()
    for number, change in enumerate(stored, start=1):
        ((kind, names),) = change.items()
        header = RecordHeader(responseId=f"r{number}", isUpdate=kind == "update")
        record = transcript.encode(look_up(names), header, retains_result=False)
        transcript.apply(json.loads(record))
        transcript.result = transcript.extended_message
    return transcript


@pytest.mark.parametrize("case", VECTORS["requests"], ids=itemgetter("name"))
def test_request(case: dict[str, Any]) -> None:
    transcript = build_transcript(case["stored"])
    body = {"answerId": "new", **case["request"]}
    if "message" in body:
        (body["message"],) = look_up([body["message"]])
    else:
        body["messages"] = look_up(body["messages"])
    expected = case["result"]
    if "status" in expected:
        with pytest.raises(RequestError, match=expected["error"]) as raised:
            apply_request(transcript, parse_request(body), "next", ["locate"], "ann")
        assert raised.value.status == expected["status"]
    else:
        messages = apply_request(transcript, parse_request(body), "next", ["locate"], "ann")
        if "prompt" in expected:
            assert model_messages(messages) == look_up(expected["prompt"])
        assert messages == look_up(expected["messages"])
    assert transcript.messages == build_transcript(case["stored"]).messages


@pytest.mark.parametrize("case", VECTORS["histories"], ids=itemgetter("name"))
def test_history(case: dict[str, Any]) -> None:
    expected = {**case["result"], "messages": look_up(case["result"]["messages"])}
    assert build_transcript(case["stored"]).changes_after(case["after"]) == expected


@pytest.mark.parametrize("case", VECTORS["answers"], ids=itemgetter("name"))
def test_answer(case: dict[str, Any]) -> None:
    builder = UIMessageBuilder({"id": "a", "role": "assistant", "metadata": {}, "parts": []})
    builder.feed([*case["chunks"], *end_chunks({"type": case["end"]})], is_last=True)
    answer, *_ = model_messages([builder.message, *look_up(["q2"])])
    assert answer["parts"] == case["promptParts"]


@pytest.mark.parametrize("case", VECTORS["continuations"], ids=itemgetter("name"))
def test_continuation(case: dict[str, Any]) -> None:
    def build_messages(rows: list[list[str]]) -> list[Any]:
        return [
            {"id": message_id, "role": role, "parts": [VECTORS["parts"][name] for name in names.split()]}
            | ({"metadata": {}} if role == "assistant" else {})
            for message_id, role, names in rows
        ]

    assert model_messages(build_messages(case["conversation"])) == build_messages(case["prompt"])


@pytest.mark.parametrize("case", VECTORS["limits"], ids=itemgetter("name"))
def test_limit(case: dict[str, Any]) -> None:
    meter = ResponseMeter()
    for _ in range(case["maxMiB"]):
        meter.add(case["chunk"], 2**20)
    with pytest.raises(ValueError, match="the response"):
        meter.add(case["chunk"], 2**20)


@pytest.mark.parametrize("case", VECTORS["skippedChunks"], ids=itemgetter("name"))
def test_skipped_chunk(case: dict[str, Any], monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture) -> None:
    monkeypatch.setattr(f"{UIMessageBuilder.__module__}.log", ThrottledLog(__name__))
    builder = UIMessageBuilder({"id": "a", "role": "assistant", "metadata": {}, "parts": []})
    chunk = case["chunk"]
    later = {"type": "data-later", "data": 1}
    assert builder.feed([*case["before"], chunk, chunk, later], is_last=False) == [*case["before"], later]
    assert builder.message["parts"][-1] == later
    assert caplog.messages == [f"skipping a malformed {chunk['type']!r} chunk of message 'a'"]
