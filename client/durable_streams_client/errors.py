"""The SDK's exceptions. All of them can also be imported from ``durable_streams_client``.

::

    DurableStreamError
    ├── BadRequestError                               the request is invalid
    │   ├── InvalidJsonError                          the body is invalid JSON or an empty array
    │   └── TooLargeError                             the body exceeds the append size limit
    ├── StreamNotFoundError                           the stream does not exist
    │   └── StreamDeletedError                        the stream was deleted but still has forks
    ├── StreamExistsError                             the stream exists with a different configuration
    ├── StreamClosedError                             the stream accepts no more appends
    ├── ContentTypeMismatchError                      the stream has a different content type
    ├── SeqConflictError                              ``stream_seq`` did not increase
    ├── OffsetMismatchError                           ``if_match`` is not the tail offset
    ├── MetadataVersionMismatchError                  ``if_match`` is not the current metadata version
    ├── StreamFullError                               the stream reached its size limit
    ├── QuotaExceededError                            the stream's owner reached a quota
    ├── ProducerFencedError                           a newer epoch of this producer has written
    ├── LeaseExpiredError                             the writer lease has expired
    ├── LeaseNotHeldError                             the writer lease was never acquired, or was released
    ├── TooManyLeasesError                            the stream reached its limit of producer leases
    ├── JobEndedError                                 the job must stop, and must not be retried
    │   └── AttemptFencedError                        a later attempt has taken over the job
    ├── SequenceGapError                              an earlier batch is missing
    ├── ForkSourceError                               the fork's source does not exist or was deleted
    ├── RetentionGoneError                            the offset is no longer retained
    ├── DataLossError                                 the data is missing from the cluster's bucket, or damaged
    ├── ResultTooLargeError                           ``read_all`` reached its size limit
    ├── SubscriptionError                             a subscription rejected the request
    │   ├── SubscriptionNotFoundError                 the subscription does not exist
    │   ├── SubscriptionExistsError                   the subscription exists with a different configuration
    │   ├── SubscriptionSuspendedError                its credential was revoked
    │   ├── NoWorkError                               no work is pending
    │   ├── ClaimedError                              another worker holds the lease
    │   └── WorkLostError                             the lease has ended
    ├── AuthenticationError                           the token is missing, expired or invalid
    ├── PermissionDeniedError                         the token lacks the required scope
    ├── OverloadedError             retryable         the server is applying backpressure
    │   └── StorageFullError        retryable         the cluster is low on disk space
    ├── UnavailableError            retryable         the cluster is unreachable or has no leader
    │   └── UpgradeIncompleteError                    the request needs an upgrade of the cluster
    ├── OutcomeUnknownError         maybe_applied     the request may or may not have taken effect
    └── ClientClosedError                             the client is closed, or a fork copied the object

If ``retryable`` is set, the request had no effect and may succeed later. If ``maybe_applied`` is set, it may have taken
effect, so a retry could apply it twice; a ``Producer`` makes retries safe. If neither is set, an unchanged retry will
fail again.

The SDK resends a write after a lost response only if the server deduplicates it, as it does producer batches. If such a
resend is rejected, the first attempt may still have taken effect, so the SDK raises ``OutcomeUnknownError``.

The exceptions of the optional APIs are defined here too, so that importing them needs no optional dependency. They do
not derive from ``DurableStreamError``.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass


class DurableStreamError(Exception):
    """The base class of errors from stream and subscription requests."""

    code = "error"
    """The protocol's ``error.code``, which is the same over gRPC and HTTP."""
    retryable = False
    """Whether the request had no effect and may succeed later."""
    maybe_applied = False
    """Whether the request may have taken effect."""


class BadRequestError(DurableStreamError):
    """The request is invalid. ``field`` names the offending field; ``code`` may be more specific."""

    code = "bad_request"

    def __init__(self, message: str, field: str = "", code: str = "") -> None:
        super().__init__(message)
        self.field = field
        if code:
            self.code = code


class InvalidJsonError(BadRequestError):
    """The body of an append to a JSON stream is invalid JSON or an empty array."""

    code = "invalid_json"


class TooLargeError(BadRequestError):
    """The body exceeds the server's ``max-append-bytes``."""

    code = "too_large"


class ResultTooLargeError(DurableStreamError):
    """The data that ``Stream.read_all`` would return exceeds its ``max_total_bytes``."""

    code = "result_too_large"


class StreamNotFoundError(DurableStreamError):
    """The stream does not exist."""

    code = "not_found"


class StreamDeletedError(StreamNotFoundError):
    """The stream was deleted. Its path cannot be reused while forks still reference its data."""

    code = "deleted"


class StreamExistsError(DurableStreamError):
    """The stream exists with a different configuration. ``field`` names the first difference."""

    code = "config_mismatch"

    def __init__(self, message: str, field: str = "") -> None:
        super().__init__(message)
        self.field = field


class _OffsetError(DurableStreamError):
    def __init__(self, message: str, offset: str = "") -> None:
        super().__init__(message)
        self.offset = offset


class StreamClosedError(_OffsetError):
    """The stream accepts no more appends. ``offset`` is its final offset."""

    code = "stream_closed"


class ContentTypeMismatchError(DurableStreamError):
    """The request's content type differs from the stream's, which is ``content_type``."""

    code = "content_type_mismatch"

    def __init__(self, message: str, content_type: str = "") -> None:
        super().__init__(message)
        self.content_type = content_type


class SeqConflictError(DurableStreamError):
    """``stream_seq`` is not greater than ``last``, the last accepted value (empty over HTTP)."""

    code = "sequence_regression"

    def __init__(self, message: str, last: bytes = b"") -> None:
        super().__init__(message)
        self.last = last


class OffsetMismatchError(_OffsetError):
    """``if_match`` differs from the stream's tail, which is ``offset``."""

    code = "offset_mismatch"


class MetadataVersionMismatchError(DurableStreamError):
    """``if_match`` is not the current metadata version: the metadata was replaced, or the stream was recreated."""

    code = "metadata_version_mismatch"


class StreamFullError(DurableStreamError):
    """The append would grow the stream beyond its size limit.

    ``max_bytes`` is the limit, or 0 over HTTP, which does not report it.
    """

    code = "stream_full"

    def __init__(self, message: str, max_bytes: int = 0) -> None:
        super().__init__(message)
        self.max_bytes = max_bytes


class QuotaExceededError(DurableStreamError):
    """The write would exceed the owner's quota on streams or stored bytes, and nothing was stored.

    A retry fails until the owner deletes or trims streams, or gets a larger quota.
    """

    code = "quota_exceeded"


class ProducerFencedError(DurableStreamError):
    """Another instance of this producer has written to the stream. ``epoch`` is that instance's epoch."""

    code = "producer_fenced"

    def __init__(self, message: str, epoch: int = 0) -> None:
        super().__init__(message)
        self.epoch = epoch


class LeaseExpiredError(_OffsetError):
    """The writer lease has expired: the cluster has appended its final message and fenced the writer.

    ``offset`` is the stream's tail. ``closed`` is set if it was the stream lease, whose expiry closes the stream.
    """

    code = "lease_expired"

    def __init__(self, message: str, offset: str = "", *, closed: bool = False) -> None:
        super().__init__(message, offset)
        self.closed = closed


class JobEndedError(DurableStreamError):
    """The worker must stop the job and must not retry it, usually because its stream is closed or does not exist."""

    code = "job_ended"


class AttemptFencedError(JobEndedError):
    """A later attempt has taken over the job, which continues there. A retry would fence that attempt in turn."""

    code = "attempt_fenced"


class LeaseNotHeldError(DurableStreamError):
    """The writer lease was never acquired, or was released."""

    code = "lease_not_held"


class TooManyLeasesError(DurableStreamError):
    """The stream has reached its limit of producer leases.

    ``max_leases`` is the limit, or 0 over HTTP, which does not report it.
    """

    code = "too_many_leases"

    def __init__(self, message: str, max_leases: int = 0) -> None:
        super().__init__(message)
        self.max_leases = max_leases


class SequenceGapError(DurableStreamError):
    """The server expected batch ``expected_seq`` but received ``received_seq``.

    If the batch would have started a new epoch, ``epoch`` is that epoch. Otherwise it is 0.
    """

    code = "sequence_gap"

    def __init__(self, message: str, expected_seq: int = 0, received_seq: int = 0, epoch: int = 0) -> None:
        super().__init__(message)
        self.expected_seq = expected_seq
        self.received_seq = received_seq
        self.epoch = epoch


class ForkSourceError(DurableStreamError):
    """The source of a fork is missing (``code`` is ``source_not_found``) or deleted (``source_deleted``)."""

    def __init__(self, message: str, code: str) -> None:
        super().__init__(message)
        self.code = code


class RetentionGoneError(_OffsetError):
    """The offset is no longer retained or belongs to another stream. Retained data starts at ``offset``."""

    code = "offset_gone"


class DataLossError(DurableStreamError):
    """Data that the request needs is missing from the cluster's bucket, or damaged. An operator must repair it."""

    code = "data_loss"


class SubscriptionError(DurableStreamError):
    """A subscription rejected the request."""

    code = "subscription"


class SubscriptionNotFoundError(SubscriptionError):
    """The subscription does not exist."""

    code = "subscription_not_found"


class SubscriptionExistsError(SubscriptionError):
    """A subscription with this name exists with a different configuration."""

    code = "subscription_already_exists"


class SubscriptionSuspendedError(SubscriptionError):
    """The subscription's credential was revoked or lost a scope. Its owner can resume it by creating it again."""

    code = "subscription_suspended"


class NoWorkError(SubscriptionError):
    """No linked stream has unacknowledged data."""

    code = "no_pending_work"


class ClaimedError(SubscriptionError):
    """Another worker, ``holder``, holds the lease."""

    code = "already_claimed"

    def __init__(self, message: str, holder: str = "") -> None:
        super().__init__(message)
        self.holder = holder


class WorkLostError(SubscriptionError):
    """The lease was completed, released or expired. Another worker may hold it now."""

    code = "fenced"


class AuthenticationError(DurableStreamError):
    """The token is missing, expired or invalid."""

    code = "unauthenticated"


class PermissionDeniedError(DurableStreamError):
    """The token lacks the scope that the request requires."""

    code = "permission_denied"


class OverloadedError(DurableStreamError):
    """The server is applying backpressure, and nothing was stored. Retry after ``retry_after_s`` seconds.

    ``limit`` names the limit that is full, such as ``live_reads``. It is empty if the server has named none.
    """

    code = "overloaded"
    retryable = True

    def __init__(self, message: str, retry_after_s: float = 1.0, limit: str = "") -> None:
        super().__init__(message)
        self.retry_after_s = retry_after_s
        self.limit = limit


class StorageFullError(OverloadedError):
    """The cluster is low on disk space, and nothing was stored. Delete streams to free space."""

    code = "storage_full"


class UnavailableError(DurableStreamError):
    """The cluster is unreachable or has no leader. Nothing was stored."""

    code = "unavailable"
    retryable = True


class UpgradeIncompleteError(UnavailableError):
    """The request needs a feature that the cluster does not support yet. Nothing was stored.

    The SDK does not retry it, because an upgrade is complete only one hour after the last node.
    """

    code = "upgrade_incomplete"
    retryable = False


class OutcomeUnknownError(DurableStreamError):
    """The request may or may not have taken effect. Check the stream, or use a ``Producer`` to retry safely."""

    code = "outcome_unknown"
    maybe_applied = True

    def __init__(self, message: str, last_error: DurableStreamError | None = None) -> None:
        super().__init__(message)
        self.last_error = last_error
        """The definite failure of the last attempt, if only an earlier attempt has an unknown outcome."""


class ClientClosedError(DurableStreamError):
    """The client or producer is closed, or the object belongs to another process or event loop."""

    code = "closed"


class AdminError(Exception):
    """An admin request was rejected, reached no node, or has an unknown outcome. The message says which."""


class RepositoryError(Exception):
    """A backup repository cannot be read or written, or does not contain a usable backup."""


class LeftoversError(AdminError):
    """Data remains in a backup repository that a command should have deleted."""


class ModelError(Exception):
    """A model provider reported an error in its response stream."""


class ChatBusyError(Exception):
    """Another member's answer is in progress in a chat. Nothing was stored. Try again when that answer has ended."""

    def __init__(
        self, message: str = "Another member's answer is in progress. Wait for it to end, or stop it."
    ) -> None:
        super().__init__(message)


class UnsupportedPartError(ValueError):
    """A chat message has a part, such as a video, that cannot be sent to the model.

    By default, the chat helpers show this error's text on the page, so that the user can remove the part.
    """


class TxidNotObservedError(TimeoutError):
    """A ``StreamDB`` did not read a transaction back from its stream.

    This does not mean that the write failed. If the append succeeded, the transaction is committed: do not repeat it.
    """


class InvalidRowError(ValueError):
    """A value does not match its collection's schema. The message gives the reason."""


class PostgresSyncError(Exception):
    """Postgres Sync cannot continue until its configuration or the database is changed. The message says how."""


@dataclass(frozen=True, slots=True)
class PreflightProblem:
    """One reason why Postgres Sync cannot start, with the SQL statement or the setting that fixes it."""

    description: str
    fix: str


class PreflightError(PostgresSyncError):
    """The PostgreSQL server, the role or a table is not ready for Postgres Sync. ``problems`` lists every reason."""

    def __init__(self, problems: Sequence[PreflightProblem]) -> None:
        super().__init__(problems)
        self.problems = problems

    def __str__(self) -> str:
        lines = (f"\n- {problem.description}\n  Fix: {problem.fix}" for problem in self.problems)
        return f"the database is not ready for Postgres Sync:{''.join(lines)}"


class WebhookVerificationError(Exception):
    """A webhook request is forged, stale or for another subscription. Respond with 401."""


class NodeNotReadyError(RuntimeError):
    """A test node exited or timed out before it was ready. The message quotes the end of its log."""


class PostgresNotFoundError(RuntimeError):
    """``testing.postgres`` cannot find PostgreSQL's server programs. The message names the install command."""


class PostgresNotReadyError(RuntimeError):
    """A test PostgreSQL server failed to initialize or to start. The message quotes the end of its log."""


_REJECTIONS: Mapping[str, type[SubscriptionError]] = {
    "SUBSCRIPTION_NOT_FOUND": SubscriptionNotFoundError,
    "SUBSCRIPTION_ALREADY_EXISTS": SubscriptionExistsError,
    "SUBSCRIPTION_SUSPENDED": SubscriptionSuspendedError,
    "NO_PENDING_WORK": NoWorkError,
    "FENCED": WorkLostError,
}


def decode_subscription_error(
    code: str, message: str, holder: str | None, default: DurableStreamError
) -> DurableStreamError:
    """Return the exception for a subscription's error code, or ``default`` if the code has no class of its own.

    See ``SubscriptionError`` in subscriptions.proto for the codes. ``holder`` names the worker that has the claim.
    """
    if code == "ALREADY_CLAIMED":
        return ClaimedError(message, str(holder or ""))
    if code in _REJECTIONS:
        return _REJECTIONS[code](message)
    if code == "CONFLICT":
        default.retryable = True
    if isinstance(default, BadRequestError):
        default.code = code.lower()
    return default
