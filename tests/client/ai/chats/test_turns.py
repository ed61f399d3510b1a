"""The alternation of roles in a prompt. client/js/test/turns.test.mjs runs the same vectors."""

import json
from pathlib import Path
from typing import Any

import pytest

from durable_streams_client.ai.ai_sdk.requests import model_messages
from durable_streams_client.ai.tanstack.prompt import to_prompt

VECTORS = json.loads((Path(__file__).parents[1] / "vectors" / "turns.json").read_text())
CASES = [
    pytest.param(frontend, case, id=f"{frontend}: {case['name']}")
    for frontend, suite in VECTORS.items()
    for case in suite["cases"]
]


def build_message(frontend: str, row: str) -> dict[str, Any]:
    """Build a message from its ID and the names of its parts. A question's ID is ``q`` and a digit."""
    message_id, *names = row.split()
    parts = [VECTORS[frontend]["parts"][name] for name in names]
    if message_id.removeprefix("q").isdigit():
        return {"id": message_id, "role": "user", "metadata": {"user": f"author of {message_id}"}, "parts": parts}
    return {"id": message_id, "role": "assistant", "metadata": {}, "parts": parts}


@pytest.mark.parametrize(("frontend", "case"), CASES)
def test_each_earlier_question_has_a_reply(frontend: str, case: dict[str, Any]) -> None:
    build_prompt = model_messages if frontend == "ai-sdk" else to_prompt
    stored = [build_message(frontend, row) for row in case["stored"]]
    assert build_prompt(stored) == [build_message(frontend, row) for row in case.get("prompt", case["stored"])]
    assert stored == [build_message(frontend, row) for row in case["stored"]]
