"""Running test code on behalf of a principal."""

from collections.abc import Iterator
from contextlib import contextmanager

from durable_streams_cluster.common.fairness import current_principal


@contextmanager
def acting_as(principal: str | None) -> Iterator[None]:
    """Make ``principal`` the current one in the block, and in the tasks that the block creates."""
    token = current_principal.set(principal)
    try:
        yield
    finally:
        current_principal.reset(token)
