"""Exceptions for failed requests, storage and configuration.

A command that the stream state machine rejects produces an ``Outcome``, never an exception. ::

    ClusterError
    ├── Overloaded        retryable        a named limit on load has been reached
    ├── OverQuota                          the write would exceed the owner's quota
    ├── StorageFull       retryable        the disk is almost full
    ├── Unavailable       retryable        there is no leader, or this node is starting
    │   ├── Overtaken                      a router cannot resend the write without reordering it
    │   ├── UpgradeIncomplete              the request needs a feature level that the cluster has not reached
    │   │   └── UnknownFormat              a newer build sent or stored something that this one does not know
    │   └── WrongShard                     the stream belongs to another shard
    ├── DataLoss                           data is missing from the bucket, or damaged
    ├── ShuttingDown      retryable        this node is draining
    ├── OutcomeUnknown    maybe_applied    the operation may or may not have been applied
    ├── Unauthenticated                    credentials are missing or invalid
    ├── Forbidden                          the principal lacks a required scope
    ├── StorageError                       the store failed or cannot be opened; the process exits
    │   ├── DataDirLocked                  another process has locked the data directory
    │   ├── CorruptData                    stored data is corrupt
    │   ├── NewerBuildRequired             the data was written by a newer build
    │   └── DiskUnresponsive               the store cannot be closed because the disk is unresponsive
    └── ConfigError                        a setting is invalid (exit code 2)
"""

from durable_streams_cluster.common.named_limits import Limit, LimitGroup

SPLIT_ADVICE = "To add shards, use admin backup create --final and admin restore --split-into"
"""The advice in each error about a shard count that differs from that of the stored data."""


class ClusterError(Exception):
    """Base class of all server errors.

    Attributes:
        retryable: The same call may succeed later.
        maybe_applied: The operation may have taken effect despite the error.
    """

    retryable: bool = False
    maybe_applied: bool = False


class Overloaded(ClusterError):
    """Backpressure: the request was rejected before anything was stored.

    Attributes:
        limit: The limit that has been reached. The message ends with its name.
        problem: The message without that name. The default is derived from the limit's description.
        retry_after_s: How long the client should wait before it retries.
    """

    retryable = True

    def __init__(self, limit: Limit, problem: str = "", retry_after_s: int = 1) -> None:
        advice = "nothing was stored" if limit.group is LimitGroup.WRITES else "retry later"
        self.problem = problem or f"too many {limit.description}; {advice}"
        super().__init__(f"{self.problem} (limit: {limit.label})")
        self.limit = limit
        self.retry_after_s = retry_after_s


class OverQuota(ClusterError):
    """A write would exceed the quota of the stream's owner, and nothing was stored.

    It is not retryable, because it lasts until the owner removes data or gets a larger quota.
    """


class StorageFull(ClusterError):
    """The disk is almost full, and the request was rejected before anything was stored.

    Attributes:
        retry_after_s: A lower bound on the time until deletion, expiry or a larger disk frees space.
    """

    retryable = True

    def __init__(self, message: str, retry_after_s: int = 5) -> None:
        super().__init__(message)
        self.retry_after_s = retry_after_s


class Unavailable(ClusterError):
    """The cluster cannot serve the request right now. Nothing was stored."""

    retryable = True


class Overtaken(Unavailable):
    """A router cannot resend a write, because a later write to its stream has an outcome. Nothing was stored."""


class UpgradeIncomplete(Unavailable):
    """The request uses something that not all nodes support yet. Nothing was stored."""

    @staticmethod
    def for_level(subject: str, required: int, current: int) -> UpgradeIncomplete:
        """Return the error for ``subject``, which needs a higher feature level than its shard has."""
        return UpgradeIncomplete(
            f"{subject} needs feature level {required}, but the shard is at level {current}: the leader activates a "
            "new level one hour after all nodes have been upgraded; nothing was stored"
        )


class UnknownFormat(UpgradeIncomplete):
    """A message or a record from a newer build has a field, a tag or a value that this build does not know."""

    @classmethod
    def describe(cls, subject: str, cause: object) -> UnknownFormat:
        """Return the error for ``subject``, which a decoder has rejected because of ``cause``."""
        return cls(f"{subject} has the format of a newer version ({cause}): upgrade all nodes and gateways")


class WrongShard(Unavailable):
    """The request reached a shard that does not own the stream's slot. Nothing was stored."""


class DataLoss(ClusterError):
    """Acknowledged data is missing from the bucket, or damaged. Unlike ``CorruptData``, this does not stop the node."""


class ShuttingDown(ClusterError):
    """This node is shutting down. Nothing was stored."""

    retryable = True


class OutcomeUnknown(ClusterError):
    """The operation was proposed, but it may or may not have been committed."""

    maybe_applied = True


class Unauthenticated(ClusterError):
    """The request has no valid credentials.

    Attributes:
        has_credentials: True if credentials were presented but invalid, False if there were none. The HTTP challenge
            differs between the two cases (RFC 6750, section 3).
    """

    def __init__(self, message: str, *, has_credentials: bool) -> None:
        super().__init__(message)
        self.has_credentials = has_credentials


class Forbidden(ClusterError):
    """The principal is not authorized for the operation.

    Attributes:
        required_scope: The scope that the operation needs (see ``auth.scopes``).
    """

    def __init__(self, message: str, required_scope: str) -> None:
        super().__init__(message)
        self.required_scope = required_scope


class StorageError(ClusterError):
    """The store failed. Never retried: after an fsync error the state of the data is unknown."""

    @property
    def diagnosis(self) -> str:
        """The message without its "Next step: ..." advice and final period, for callers that add their own advice."""
        return str(self).partition(" Next step: ")[0].removesuffix(".")


class DataDirLocked(StorageError):
    """Another process has locked the data directory."""


class CorruptData(StorageError):
    """Stored data is corrupt. The message names the file or record, and the operator's next step."""


class NewerBuildRequired(StorageError):
    """The data can only be applied by a newer build. The store itself is intact."""

    @classmethod
    def describe(cls, subject: str, cause: object) -> NewerBuildRequired:
        """Return the error for stored data, which a decoder has rejected because of ``cause``."""
        return cls(
            f"cannot decode {subject}: a newer version wrote it ({cause}). Next step: run that version on this node"
        )


class DiskUnresponsive(StorageError):
    """The store cannot be closed because the disk is unresponsive. Its threads would block process exit."""


class ConfigError(ClusterError):
    """A setting is invalid. The message names the setting, its source and the violated rule."""
