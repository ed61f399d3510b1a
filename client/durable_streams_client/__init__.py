"""The Durable Streams client SDK, and the ``durable-streams`` command.

The base install needs only grpcio, protobuf and shtab. The server is in the ``[cluster]`` extra, and the SDK never
imports it. The public API is the names exported here, and ``errors``, ``sync``, ``tokens``, ``ai``, ``state``, ``yjs``,
``testing`` and ``subscriptions.webhooks``.

Each module or package imports only those listed before it; import-linter enforces this (see ``pyproject.toml``).

- ``errors``, ``types``, ``tokens``: exceptions, value types and token signing.
- ``_internal``: encodings, value parsers and the retry policy.
- ``transport``: the gRPC and HTTP transports, and the session that handles share.
- ``streams``: stream handles, the producer and the consumer.
- ``subscriptions``: subscription handles, workers and webhook verification.
- ``client``, ``sync``: the asynchronous client and its blocking wrapper.
- ``admin``, ``ai``, ``state``, ``testing``, ``yjs``: optional parts, which are independent of each other.
- ``cli``: the command line.
"""

from durable_streams_client.client import Client
from durable_streams_client.errors import DurableStreamError
from durable_streams_client.streams.consumer import FileOffsetStore, Follower, OffsetStore
from durable_streams_client.streams.producer import Producer, ProducerLimits
from durable_streams_client.streams.stream import Stream
from durable_streams_client.subscriptions.subscription import Claim, Subscription, SubscriptionInfo
from durable_streams_client.subscriptions.worker import Work, Worker
from durable_streams_client.transport.tls import Tls
from durable_streams_client.types import (
    NOW,
    START,
    AppendResult,
    CreateResult,
    HeadResult,
    ListedStream,
    Offset,
    Page,
)

__all__ = [
    "NOW",
    "START",
    "AppendResult",
    "Claim",
    "Client",
    "CreateResult",
    "DurableStreamError",
    "FileOffsetStore",
    "Follower",
    "HeadResult",
    "ListedStream",
    "Offset",
    "OffsetStore",
    "Page",
    "Producer",
    "ProducerLimits",
    "Stream",
    "Subscription",
    "SubscriptionInfo",
    "Tls",
    "Work",
    "Worker",
]
