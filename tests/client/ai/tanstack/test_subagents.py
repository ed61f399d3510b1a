"""The index with which ``MessageBuilder`` finds subagents."""

from typing import Any

from durable_streams_client.ai.tanstack.events import MESSAGES_REPLACED
from durable_streams_client.ai.tanstack.messages import MessageBuilder


def test_nested_subagent_receives_events_only_while_its_message_is_in_conversation() -> None:
    def replace(added: list[Any]) -> None:
        builder.apply({"type": "CUSTOM", "name": MESSAGES_REPLACED, "value": {"keep": 0, "add": added}})

    builder = MessageBuilder()
    start = {"type": "SUBAGENT_STARTED", "subagentRunId": "inner", "parentSubagentRunId": "outer"}
    builder.apply({"type": "SUBAGENT_STARTED", "subagentRunId": "outer"})
    builder.apply(start)
    builder.apply({"type": "SUBAGENT_FINISHED", "subagentRunId": "inner"})
    [message] = builder.messages
    inner = message["parts"][0]["subagent"]["messages"][0]["parts"][0]["subagent"]
    replace([])
    builder.apply(start)
    assert inner["status"] == "finished"
    replace([message["id"]])
    builder.apply(start)
    assert inner["status"] == "running"
