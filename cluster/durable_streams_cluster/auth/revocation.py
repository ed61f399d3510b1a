"""Revocation of operations that are already in progress.

After a policy change, the APIs ask live readers and streaming calls to reconnect, so that a client with a new token
continues without an error. That alone guarantees nothing: a call can be blocked on a slow client, and a download or an
upstream request cannot reconnect. The monitor therefore checks every operation that is still running after
``GRACE_PERIOD_S``, and ends those that the policy no longer allows. The expiry of a token is not revocation.
When a subject's tokens are revoked, the monitor checks only that subject's operations, and does so at once.
See docs/operations/auth-file.md#what-outlasts-a-credential.
"""

import asyncio
from collections.abc import Awaitable, Callable, Coroutine, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any

from durable_streams_cluster.auth.credential_ref import CredentialRef
from durable_streams_cluster.auth.principal import Authorize, Principal
from durable_streams_cluster.auth.revocation_list import ALL_SUBJECTS
from durable_streams_cluster.common.errors import ClusterError, Unavailable
from durable_streams_cluster.common.tracebacks import drop_tracebacks
from durable_streams_cluster.telemetry.supervisor import Supervisor

RECONNECT_JITTER_S = 2.0
"""Interval over which live readers are disconnected after a policy change, to spread out their reconnects."""
GRACE_PERIOD_S = RECONNECT_JITTER_S + 0.5
"""Time from a policy change to the check. Noticing a change takes up to 2 s, and the total must stay below 5 s."""
CHECKS_PER_SLICE = 100
"""Number of checks that start in one event loop iteration."""


class AccessRevoked(Exception):
    """An operation was cancelled because it lost its authorization. It may have taken effect."""

    def __init__(self, denial: ClusterError) -> None:
        super().__init__(str(denial))
        self.denial = denial
        """The error that a new request would get."""


@dataclass(eq=False, slots=True)
class _Operation:
    principal: Principal
    authorize: Authorize
    on_revoked: Callable[[ClusterError], None]


class RevocationMonitor:
    """The registry of one process's operations in progress."""

    def __init__(self, resolve: Callable[[CredentialRef], Awaitable[Principal]], supervisor: Supervisor) -> None:
        """Create the monitor. ``resolve`` returns the principal of a credential under the current policy."""
        self._resolve = resolve
        self._supervisor = supervisor
        self._operations: dict[_Operation, None] = {}
        self._by_subject: dict[str, dict[_Operation, None]] = {}
        """The operations of revocable tokens, by revocation key."""
        self._timer: asyncio.TimerHandle | None = None
        self._tasks: set[asyncio.Task[None]] = set()

    async def cancel_on_revocation[T](self, principal: Principal, authorize: Authorize, operation: Awaitable[T]) -> T:
        """Await an authorized operation, and cancel it if ``authorize`` fails under a later policy.

        Raises:
            AccessRevoked: The operation was cancelled.
        """
        denial: ClusterError | None = None

        def cancel(error: ClusterError) -> None:
            nonlocal denial
            denial = error
            scope.reschedule(0)

        try:
            async with asyncio.timeout(None) as scope:
                with self.watch(principal, authorize, cancel):
                    return await operation
        except TimeoutError as error:
            if denial is None:
                raise
            drop_tracebacks(error)
            raise AccessRevoked(denial) from None

    @contextmanager
    def watch(
        self, principal: Principal, authorize: Authorize, on_revoked: Callable[[ClusterError], None]
    ) -> Iterator[None]:
        """Call ``on_revoked`` once if ``authorize`` fails under a later policy, unless the block has exited."""
        operation = _Operation(principal, authorize, on_revoked)
        self._operations[operation] = None
        if key := principal.credential.revocation_key:
            self._by_subject.setdefault(key, {})[operation] = None
        # The policy changed after authentication. The scheduled check may already have run, so check immediately.
        if principal.is_stale:
            self._spawn(self._check(operation))
        try:
            yield
        finally:
            self._operations.pop(operation, None)
            if key:
                del self._by_subject[key][operation]
                if not self._by_subject[key]:
                    del self._by_subject[key]

    def on_tokens_revoked(self, key: str) -> None:
        """Check the operations of one revocation key, or of ``ALL_SUBJECTS``."""
        keys = self._by_subject if key == ALL_SUBJECTS else [key]
        if operations := [operation for affected in keys for operation in self._by_subject.get(affected, ())]:
            self._spawn(self._check_each(operations))

    def on_policy_change(self) -> None:
        """Schedule a check of all operations. A pending check also covers this change."""
        if self._operations and self._timer is None:
            self._timer = asyncio.get_running_loop().call_later(GRACE_PERIOD_S, lambda: self._spawn(self._check_all()))

    def _spawn(self, check: Coroutine[Any, Any, None]) -> None:
        task = asyncio.create_task(check, name="revocation check")
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    async def _check_all(self) -> None:
        self._timer = None
        await self._check_each([operation for operation in self._operations if operation.principal.is_stale])

    async def _check_each(self, operations: list[_Operation]) -> None:
        for count, operation in enumerate(operations, 1):
            self._spawn(self._check(operation))  # A separate task, so that a slow JWKS fetch delays no other check.
            if count % CHECKS_PER_SLICE == 0:
                await asyncio.sleep(0)

    async def _check(self, operation: _Operation) -> None:
        try:
            operation.authorize(await self._resolve(operation.principal.credential))
        except ClusterError as denial:  # Including Unavailable: a credential that cannot be verified is not trusted.
            drop_tracebacks(denial)
            self._revoke(operation, denial)
        except Exception as error:
            self._supervisor.report("revocation-check", error)
            self._revoke(operation, Unavailable("cannot verify the credential after a policy change"))

    def _revoke(self, operation: _Operation, denial: ClusterError) -> None:
        if operation in self._operations:
            del self._operations[operation]
            operation.on_revoked(denial)
