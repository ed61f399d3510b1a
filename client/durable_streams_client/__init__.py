"""The Durable Streams SDK and the ``durable-streams`` command.

The base install needs only grpcio, protobuf and shtab. The server is in the ``[cluster]`` extra, and the SDK never
imports it. The public API is the names exported here, which include every exception, the modules ``sync``, ``tokens``
and ``subscriptions.webhooks``, and the packages ``admin``, ``ai``, ``integrations``, ``state``, ``testing`` and
``yjs``.

The modules and packages are layers, listed here from lowest to highest. Each imports only lower layers; import-linter
enforces this.

- ``errors``, ``types``: exceptions and values.
- ``_internal``: helpers for encoding, retries and forks.
- ``paths``, ``tokens``: the paths of tenants, and token minting.
- ``processes``: commands whose processes do not outlive their worker.
- ``transport``: gRPC, HTTP, and the ``Session`` that a client shares with its handles.
- ``streams``: stream handles, producers, writer leases, job attempts and consumers.
- ``subscriptions``: subscription handles, workers and webhook verification.
- ``jobs``: job queues.
- ``client``: the asyncio ``Client``.
- ``_blocking``, ``sync``: the hand-written and the generated part of the blocking API.
- ``admin``, ``ai``, ``integrations``, ``state``, ``testing``, ``yjs``: optional APIs, independent of each other.
- ``cli``: the command line.
"""

from durable_streams_client.client import Client
from durable_streams_client.errors import (
    AdminError,
    AttemptFencedError,
    AuthenticationError,
    BadRequestError,
    ChatBusyError,
    ClaimedError,
    ClientClosedError,
    ContentTypeMismatchError,
    DataLossError,
    DurableStreamError,
    ForkSourceError,
    InvalidJsonError,
    InvalidRowError,
    JobEndedError,
    LeaseExpiredError,
    LeaseNotHeldError,
    LeftoversError,
    MetadataVersionMismatchError,
    ModelError,
    NodeNotReadyError,
    NoWorkError,
    OffsetMismatchError,
    OutcomeUnknownError,
    OverloadedError,
    PermissionDeniedError,
    PostgresNotFoundError,
    PostgresNotReadyError,
    PostgresSyncError,
    PreflightError,
    ProducerFencedError,
    QuotaExceededError,
    RepositoryError,
    ResultTooLargeError,
    RetentionGoneError,
    SeqConflictError,
    SequenceGapError,
    StorageFullError,
    StreamClosedError,
    StreamDeletedError,
    StreamExistsError,
    StreamFullError,
    StreamNotFoundError,
    SubscriptionError,
    SubscriptionExistsError,
    SubscriptionNotFoundError,
    SubscriptionSuspendedError,
    TooLargeError,
    TooManyLeasesError,
    TxidNotObservedError,
    UnavailableError,
    UnsupportedPartError,
    UpgradeIncompleteError,
    WebhookVerificationError,
    WorkLostError,
)
from durable_streams_client.jobs.queue import JobQueue, Submission
from durable_streams_client.paths import tenant_prefix
from durable_streams_client.streams.attempt import Attempt
from durable_streams_client.streams.consumer import Consumer, FileOffsetStore, OffsetStore
from durable_streams_client.streams.job import JobState
from durable_streams_client.streams.job_log import LogCursor, LogPage, LogUpdate
from durable_streams_client.streams.producer import Producer, ProducerConfig
from durable_streams_client.streams.stream import Stream
from durable_streams_client.subscriptions.attempts import RetryPolicy, WorkItem
from durable_streams_client.subscriptions.claim import Claim
from durable_streams_client.subscriptions.subscription import Subscription
from durable_streams_client.subscriptions.worker import Worker
from durable_streams_client.transport.tls import Tls
from durable_streams_client.types import (
    NOW,
    START,
    AppendResult,
    Checkpoint,
    CreateResult,
    HeadResult,
    JobInfo,
    ListedStream,
    Offset,
    Page,
    PrefixEvent,
    PrefixListed,
    PrefixUsage,
    StreamClosed,
    StreamCreated,
    StreamData,
    StreamDeleted,
    StreamFailed,
    SubscriptionDetails,
    SubscriptionInfo,
    WorkerInfo,
    WriterLease,
)

__all__ = [
    "NOW",
    "START",
    "AdminError",
    "AppendResult",
    "Attempt",
    "AttemptFencedError",
    "AuthenticationError",
    "BadRequestError",
    "ChatBusyError",
    "Checkpoint",
    "Claim",
    "ClaimedError",
    "Client",
    "ClientClosedError",
    "Consumer",
    "ContentTypeMismatchError",
    "CreateResult",
    "DataLossError",
    "DurableStreamError",
    "FileOffsetStore",
    "ForkSourceError",
    "HeadResult",
    "InvalidJsonError",
    "InvalidRowError",
    "JobEndedError",
    "JobInfo",
    "JobQueue",
    "JobState",
    "LeaseExpiredError",
    "LeaseNotHeldError",
    "LeftoversError",
    "ListedStream",
    "LogCursor",
    "LogPage",
    "LogUpdate",
    "MetadataVersionMismatchError",
    "ModelError",
    "NoWorkError",
    "NodeNotReadyError",
    "Offset",
    "OffsetMismatchError",
    "OffsetStore",
    "OutcomeUnknownError",
    "OverloadedError",
    "Page",
    "PermissionDeniedError",
    "PostgresNotFoundError",
    "PostgresNotReadyError",
    "PostgresSyncError",
    "PrefixEvent",
    "PrefixListed",
    "PrefixUsage",
    "PreflightError",
    "Producer",
    "ProducerConfig",
    "ProducerFencedError",
    "QuotaExceededError",
    "RepositoryError",
    "ResultTooLargeError",
    "RetentionGoneError",
    "RetryPolicy",
    "SeqConflictError",
    "SequenceGapError",
    "StorageFullError",
    "Stream",
    "StreamClosed",
    "StreamClosedError",
    "StreamCreated",
    "StreamData",
    "StreamDeleted",
    "StreamDeletedError",
    "StreamExistsError",
    "StreamFailed",
    "StreamFullError",
    "StreamNotFoundError",
    "Submission",
    "Subscription",
    "SubscriptionDetails",
    "SubscriptionError",
    "SubscriptionExistsError",
    "SubscriptionInfo",
    "SubscriptionNotFoundError",
    "SubscriptionSuspendedError",
    "Tls",
    "TooLargeError",
    "TooManyLeasesError",
    "TxidNotObservedError",
    "UnavailableError",
    "UnsupportedPartError",
    "UpgradeIncompleteError",
    "WebhookVerificationError",
    "WorkItem",
    "WorkLostError",
    "Worker",
    "WorkerInfo",
    "WriterLease",
    "tenant_prefix",
]
