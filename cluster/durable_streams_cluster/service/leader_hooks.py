"""The decisions that only the leader makes: expiry, lease expiry, and the prefix policy of a new stream.

The leader writes each decision into the log, so replicas with other clocks or other policies reach the same state.
"""

from collections.abc import Sequence

from msgspec.structs import replace

from durable_streams_cluster.config.prefix_policies import Policies
from durable_streams_cluster.service.expiry import ExpiryManager
from durable_streams_cluster.service.leases import LeaseManager
from durable_streams_cluster.streams.commands import Append, Command, Create, Expire, ExpireLease, Pin, WriteCommand


class ServiceLeaderHooks:
    """The service layer's implementation of the driver's ``LeaderHooks``.

    Attributes:
        needs_cluster_time: Whether the leader must replicate cluster time even if no stream has a TTL. It must if a
            prefix policy uses age retention or compaction.
    """

    def __init__(self, policies: Policies, expiry: ExpiryManager, leases: LeaseManager) -> None:
        self._policies = policies
        self._expiry = expiry
        self._leases = leases
        self.needs_cluster_time = policies.has_age_retention or bool(policies.compaction_prefixes)

    def prepare(self, command: Command, cluster_ms: int) -> tuple[Command, ...]:
        """Return the commands that the leader appends to the log for ``command`` at cluster time ``cluster_ms``.

        If ``command`` refers to a stream that is due, an ``Expire`` for that stream precedes ``command``. The stream is
        then already deleted when ``command`` is applied.
        """
        if type(command) is Append:  # A type check is much faster than pattern matching.
            return self._expiry.list_due(command.path, cluster_ms) + (command,)  # noqa: RUF005 (faster)
        match command:
            case Create():
                expirations = self._expiry.list_due(command.path, cluster_ms)
                if command.fork is not None:
                    expirations += self._expiry.list_due(command.fork.source, cluster_ms)
                return (*expirations, self._apply_policy(command))
            case Expire():
                return self._expiry.recheck(command, cluster_ms)
            case ExpireLease():
                return (self._leases.prepare(command),)
            case _ if isinstance(command, WriteCommand | Pin):
                return (*self._expiry.list_due(command.path, cluster_ms), command)
            case _:
                return (command,)

    async def before_remote_read(self, *, renew_paths: Sequence[str], check_paths: Sequence[str]) -> bool:
        """Expire or renew the streams that a follower is about to read; return whether the read may proceed."""
        return await self._expiry.before_remote_read(renew_paths=renew_paths, check_paths=check_paths)

    def _apply_policy(self, command: Create) -> Create:
        if not self._policies:
            return command
        policy = self._policies.for_path(command.path)
        return replace(
            command,
            default_ttl_s=policy.ttl_s,
            max_bytes=policy.max_bytes,
            reuses_deleted_path=bool(policy.reuse_deleted_paths),
        )
