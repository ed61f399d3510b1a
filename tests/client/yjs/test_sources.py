"""The stored format of a copy's record. The JavaScript tests check the same vector."""

import json
from pathlib import Path

from durable_streams_client.yjs.sources import document_path, encode_source


def test_record_has_the_shared_format() -> None:
    vector = json.loads((Path(__file__).parents[1] / "ai" / "vectors" / "yjs_source.json").read_text())
    assert document_path("https://example.com/v1/yjs/demo/", "plan") == vector["path"]
    assert encode_source(vector["path"], vector["streamId"]).hex() == vector["update"]
