"""Answers of models that survive a refresh: written by a backend in Python, read by any page, for as long as it takes.

``UIMessageStreams`` is for pages with Vercel's AI SDK (``useChat``), ``ChatSessions`` for those with TanStack AI. Each
takes whatever yields the answer: chunks of the UI's own protocol, as libraries for agents make them, or what the client
of a model says, by way of ``ui_message_chunks`` and ``ag_ui_events``. ``ReadProxy`` lets pages read through the
application; ``DurableTransport`` has the clients of OpenAI, Anthropic and others go through the durable proxy.

It takes the extra ``[ai]``.
"""

from durable_streams_client.ai.httpx_transport import DurableTransport, FileResumeStore, ResumeStore
from durable_streams_client.ai.providers import ag_ui_events, ui_message_chunks
from durable_streams_client.ai.read_proxy import ReadProxy
from durable_streams_client.ai.tanstack import ChatSessions
from durable_streams_client.ai.vercel import UIMessageStreams

__all__ = [
    "ChatSessions",
    "DurableTransport",
    "FileResumeStore",
    "ReadProxy",
    "ResumeStore",
    "UIMessageStreams",
    "ag_ui_events",
    "ui_message_chunks",
]
