"""The validation that the chat backends of all frontends share."""

from typing import Any

import pytest
from starlette.responses import PlainTextResponse

from durable_streams_client.ai.chats import errors, json_validation


@pytest.mark.parametrize("result", [False, True, {"rowCount": 1}])
def test_rejects_ambiguous_result_of_before_send(result: object) -> None:
    with pytest.raises(TypeError, match="must return a Response"):
        errors.to_refusal(result)


def test_404_of_before_send_differs_from_that_of_a_proxy() -> None:
    refusal = errors.to_refusal(PlainTextResponse("No such project.", 404))
    assert refusal is not None
    assert refusal.headers["cache-control"] == "no-store"


def test_validation_encodes_one_message_at_a_time(monkeypatch: pytest.MonkeyPatch) -> None:
    encoded: list[Any] = []
    monkeypatch.setattr(json_validation, "encode_chunk", encoded.append)
    json_validation.validate_messages([{"id": "a"}, {"id": "b"}], lambda _: True)
    assert encoded == [{"messages": [{"id": "a"}]}, {"messages": [{"id": "b"}]}]
