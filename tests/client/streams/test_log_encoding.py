"""The messages that hold a job's log."""

import json

import pytest

from durable_streams_client._internal.encoding import encode_json
from durable_streams_client.streams.job_log import PART_BYTES, encode_log_messages


@pytest.mark.parametrize("shift", range(4))
@pytest.mark.parametrize("text", ["".join(map(chr, range(256))) + r"\n\u0000", "é", "日", "🙂"], ids=len)
def test_text_is_cut_between_characters_and_escaped_as_json(text: str, shift: int) -> None:
    text = "x" * shift + text * (2 * PART_BYTES // len(text))
    encoded = encode_log_messages(7, text.encode())
    parts = [json.loads(message)["text"] for message in encoded]
    assert "".join(parts) == text
    assert encoded == [encode_json({"$attempt": 7, "text": part}) for part in parts]
    assert max(len(part.encode()) for part in parts) <= PART_BYTES
