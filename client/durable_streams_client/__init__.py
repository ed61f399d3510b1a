"""The client of durable streams, and the ``durable-streams`` command.

The base install holds this package and needs grpcio and protobuf only; the nodes are in the ``[cluster]`` extra. What
is named here is public, and so are ``errors``, ``sync``, ``tokens`` and, for users' tests, ``testing``; no more is.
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
