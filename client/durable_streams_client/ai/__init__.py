"""Resumable model responses: a Python backend writes them to streams, and browsers read them across reloads.

``AiSdkChats`` serves frontends that use Vercel's AI SDK (``useChat``), and ``TanStackChats`` serves those that use
TanStack AI. Both accept an async iterable of chunks in the frontend's protocol, which agent frameworks produce
directly. ``ui_message_chunks`` and ``ag_ui_events`` convert the events of the OpenAI and Anthropic clients to these
chunks.

``ReadProxy`` lets browsers read streams through the application. ``DurableTransport`` sends the requests of a model
provider's client through the durable proxy.

Requires the ``[ai]`` extra.
"""

from importlib.util import find_spec

if find_spec("httpx") is None or find_spec("starlette") is None:
    raise ImportError("the AI helpers require httpx and starlette: pip install 'durable-streams-cluster[ai]'")

from durable_streams_client.ai.ai_sdk.backend import AiSdkChats, AiSdkFinishContext
from durable_streams_client.ai.ai_sdk.completion import Completion
from durable_streams_client.ai.ai_sdk.recovery import AnswerJob
from durable_streams_client.ai.chats.hooks import GenerateContext, SendContext
from durable_streams_client.ai.chats.store import ChatSummary
from durable_streams_client.ai.chats.user_limits import ChatLimits
from durable_streams_client.ai.providers import ag_ui_events, chat_completions_prompt, ui_message_chunks
from durable_streams_client.ai.proxies.httpx_transport import DurableTransport
from durable_streams_client.ai.proxies.read_proxy import ReadProxy
from durable_streams_client.ai.tanstack.backend import TanStackChats, TanStackFinishContext
from durable_streams_client.ai.tanstack.run_input import ag_ui_run_input
from durable_streams_client.paths import tenant_prefix

__all__ = [
    "AiSdkChats",
    "AiSdkFinishContext",
    "AnswerJob",
    "ChatLimits",
    "ChatSummary",
    "Completion",
    "DurableTransport",
    "GenerateContext",
    "ReadProxy",
    "SendContext",
    "TanStackChats",
    "TanStackFinishContext",
    "ag_ui_events",
    "ag_ui_run_input",
    "chat_completions_prompt",
    "tenant_prefix",
    "ui_message_chunks",
]
