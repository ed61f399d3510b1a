"""Conversion of model providers' streaming events to the chunks of frontend protocols.

A parser reads one provider format and reports its content to a ``ResponseBuilder``. The builder produces well-ordered,
provider-neutral events, and an encoder writes them in one frontend protocol. ``docs/reference/ai-providers.md`` lists
the mapping.

- ``convert``: the public functions, which connect a source, the parsers and an encoder.
- ``chat_completions``, ``responses``, ``anthropic_messages``: the parsers.
- ``fields``: tolerant access to the fields of provider events.
- ``builder``, ``events``: the builder and its events.
- ``ui_message``, ``ag_ui``: the encoders.
- ``prompt``: the opposite direction, from a frontend's messages to a prompt.
"""

from durable_streams_client.ai.providers.convert import ag_ui_events, ui_message_chunks
from durable_streams_client.ai.providers.prompt import chat_completions_prompt

__all__ = ["ag_ui_events", "chat_completions_prompt", "ui_message_chunks"]
