"""The messages that return if a regeneration fails before any output, for both frontends. Performs no I/O.

A chat does not store what kind of request a page has sent. A request is a regeneration if it asks for a new answer to
an unchanged question of the conversation. Only the messages that followed that question can return.
"""

from collections.abc import Iterable

from durable_streams_client.ai.chats.turns import Message, is_content


def find_regenerated(old: list[Message], new: list[Message], earlier: list[Message], text_field: str) -> list[Message]:
    """Return the messages that followed a request's question, or none if the request is no regeneration.

    Args:
        old: The end of the conversation that the request has replaced.
        new: The messages in its place, without the new answer.
        earlier: The result for the previous request. It stands in for an answer that has had no output.
        text_field: The field of a text part that has the text in this frontend.
    """
    if new:
        if new[-1] not in old:
            return []
        old = old[old.index(new[-1]) + 1 :]
    answer_start = max((index + 1 for index, message in enumerate(old) if message["role"] == "user"), default=0)
    if earlier and not has_output(old[answer_start:], text_field):
        return old[:answer_start] + earlier
    return old


def append_regenerated(kept: list[Message], regenerated: list[Message]) -> list[Message]:
    """Return the restored conversation. A message that the request has only moved stays where it is."""
    kept_ids = {message["id"] for message in kept}
    return kept + [message for message in regenerated if message["id"] not in kept_ids]


def has_output(messages: Iterable[Message], text_field: str) -> bool:
    """Return whether any answer has text, a file or a tool call. Reasoning and an application's data do not count."""
    answers = (message for message in messages if message["role"] == "assistant")
    return any(is_content(part, text_field) for answer in answers for part in answer["parts"])
