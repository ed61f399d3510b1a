"""The error with which a subscription rejects a request."""

from collections.abc import Iterator
from contextlib import contextmanager

from durable_streams_cluster.common.errors import ClusterError, OutcomeUnknown


class SubscriptionError(Exception):
    """A rejected request. ``SubscriptionError`` in subscriptions.proto documents the codes and the details."""

    def __init__(
        self,
        code: str,
        message: str,
        *,
        holder: str | None = None,
        generation: int | None = None,
        limit: str | None = None,
    ) -> None:
        """Create the error. ``limit`` is the label of the ``Limit`` that has rejected the request, if any."""
        super().__init__(message)
        self.code = code
        self.holder = holder
        self.generation = generation
        self.limit = limit


@contextmanager
def errors_as_unknown_outcome() -> Iterator[None]:
    """Run the steps that follow a write. Their own errors would tell the client that nothing was stored."""
    try:
        yield
    except OutcomeUnknown:
        raise
    except (ClusterError, SubscriptionError) as error:
        raise OutcomeUnknown(f"the change may have been stored, but the request then failed: {error}") from error
