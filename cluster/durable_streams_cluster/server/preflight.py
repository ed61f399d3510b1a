"""The startup checks that change nothing, bind no port and take no lock.

``config check`` runs them, also next to a running server. They call the code that loads each file at startup.
"""

import asyncio
import os
import shlex
from pathlib import Path

from durable_streams_client.transport.tls import Tls
from durable_streams_cluster.common.clock import SystemClock
from durable_streams_cluster.common.errors import ConfigError, CorruptData, Unavailable
from durable_streams_cluster.common.threads import FILE_READ_TIMEOUT_S, BlockingRunner
from durable_streams_cluster.config.gateway import GatewayConfig
from durable_streams_cluster.config.host import shard_config
from durable_streams_cluster.config.node import Config
from durable_streams_cluster.config.schema import Address, TlsFiles
from durable_streams_cluster.config.server import ServerConfig
from durable_streams_cluster.membership.relocation import Relocation, is_relocated
from durable_streams_cluster.routing.directory import build_mismatch_error
from durable_streams_cluster.routing.directory_cache import DirectoryFile
from durable_streams_cluster.server.security import Security
from durable_streams_cluster.storage import quarantine
from durable_streams_cluster.storage.bucket import Bucket, check_access
from durable_streams_cluster.storage.data_dir import (
    check_shard_count,
    check_usable,
    check_writable,
    find_inaccessible_file,
    shard_data_dir,
)
from durable_streams_cluster.storage.identity import IdentityFile, StoredIdentity
from durable_streams_cluster.telemetry.metrics import Metrics
from durable_streams_cluster.telemetry.supervisor import Supervisor
from durable_streams_cluster.telemetry.tracing import create_span_factory


def check_node(config: Config) -> None:
    """Run :func:`check_files`, and check the certificates' dates, the bucket, and each data directory's store."""
    security = check_files(config)
    _check_dates(security)
    try:
        bucket = None
        if config.bucket is not None:
            from durable_streams_cluster.server.environment import open_bucket  # It loads gRPC, which is slow.

            bucket = open_bucket(config.bucket, Metrics())
            asyncio.run(check_access(bucket))
        for process_config in _list_store_configs(config):
            _check_directory(process_config, bucket)
    except Unavailable as error:
        raise ConfigError(f"bucket: {error}") from None


def _check_directory(config: Config, bucket: Bucket | None) -> None:
    """Raise ConfigError if a data directory needs other settings, and StorageError if it is unusable."""
    path = Path(config.data_dir)
    identity = IdentityFile(path).read()
    try:
        check_usable(path)
        quarantine.check_not_marked(path)
    except CorruptData:
        if identity is not None and identity.peers:
            return  # The node replaces its store with data from its peers.
        raise
    if identity is not None:
        check_identity(config, identity)
        if identity.bootstrapped and (path / "synced-batch").exists():
            from durable_streams_cluster.server.store_check import check_store  # It loads RocksDB, which is slow.

            check_store(config, identity, bucket)


def check_files(config: Config) -> Security:
    """Check the files and the data directory of a node, or of all shards of a host, and return the loaded files.

    Raises:
        ConfigError: A file is invalid, or the data directory does not match the configuration.
        StorageError: The data directory is unusable.
    """
    security = _check_server(config, config.peer_tls, serves_grpc=True)
    if not config.in_memory:
        check_layout(config)
    for process_config in _list_store_configs(config):
        directory = Path(process_config.data_dir)
        check_writable(directory)
        IdentityFile(directory).read_for_node(config.node)
    return security


def _list_store_configs(config: Config) -> list[Config]:
    """Return the configuration of each process that opens a data directory."""
    if config.in_memory:
        return []
    if not config.is_supervisor:
        return [config]
    root = Path(config.data_dir)
    count = config.shards
    return [shard_config(config, shard, str(shard_data_dir(root, shard, count))) for shard in range(count)]


def check_identity(config: Config, identity: StoredIdentity) -> None:
    """Raise ConfigError if one process may not run the data directory that has this identity.

    A node calls this once it holds the lock, so that it reports a directory in use as locked, and not as moved.
    """
    if identity.bootstrapped:
        _check_shard_number(config, identity)
        _check_not_moved(config, identity)
    elif len(identity.initial_members) > 1 and len(config.initial_cluster) <= 1 and not config.join:
        member_names = ", ".join(member.node for member in identity.initial_members)
        raise ConfigError(
            f"{config.data_dir} was bootstrapping a cluster with {member_names}, which may already be running. "
            "Next step: pass the same --initial-cluster as before, or use a new --data-dir"
        )


def _check_shard_number(config: Config, identity: StoredIdentity) -> None:
    """Raise ConfigError if the ``directory`` file lists the node's cluster as another shard."""
    cached = DirectoryFile(Path(config.data_dir)).load()
    clusters = [entry.cluster for entry in cached.shards] if cached is not None else []
    if identity.cluster in clusters:
        shard = clusters.index(identity.cluster)
        shard_count = len(clusters)
        if (shard, shard_count) != (config.shard, config.shards):
            raise build_mismatch_error(shard, shard_count, config.shard, config.shards)


def _check_not_moved(config: Config, identity: StoredIdentity) -> None:
    """Raise ConfigError if a shard's only member has moved without ``--moved-from``. No peer can confirm that move."""
    address = str(Address(config.advertise, config.listen.peer.port))
    moved_from = [str(previous) for previous in config.moved_from]
    if config.shards > 1 and not identity.peers and is_relocated(identity, address, moved_from):
        raise ConfigError(Relocation(identity.address).explanation)


def check_layout(config: Config) -> None:
    """Raise ConfigError if the data directory has the wrong layout, or a file in a store has the wrong owner.

    Every process runs this before it opens a store. Add new checks of the directory here or to ``check_identity``.
    """
    check_shard_count(Path(config.data_dir), config.shards, is_one_process=not config.is_supervisor)
    _check_file_owners(config)
    if config.is_supervisor:
        _check_sibling_shards(config)


def _check_file_owners(config: Config) -> None:
    """Raise ConfigError if another user, usually root, has left a file in a store that this user cannot use."""
    for process_config in _list_store_configs(config):
        path = find_inaccessible_file(Path(process_config.data_dir))
        if path is not None:
            user_id = os.geteuid()
            # The path is resolved because chown does not follow a symbolic link to the directory.
            command = shlex.join(["chown", "-R", f"{user_id}:{os.getegid()}", str(Path(config.data_dir).resolve())])
            raise ConfigError(
                f"{path} belongs to another user, and user ID {user_id} cannot both read and write it. Next step: if "
                f"the node should run as user ID {user_id}, run this command as root: {command}"
            )


def _check_sibling_shards(config: Config) -> None:
    """Raise ConfigError if a host's shard directories come from different deployments, or one cannot be replaced."""
    paths = [shard_data_dir(Path(config.data_dir), shard, config.shards) for shard in range(config.shards)]
    caches = {path: cached for path in paths if (cached := DirectoryFile(path).load()) is not None}
    if len({cached.deployment for cached in caches.values()}) > 1:
        listing = ", ".join(f"{path} belongs to {cached.deployment}" for path, cached in caches.items())
        raise ConfigError(
            f"the shard directories belong to different deployments: {listing}. Next step: put back the directories "
            "of one deployment"
        )
    if not caches or config.join or len(config.initial_cluster) > 1:
        return  # The deployment is new, or a shard can be copied from another node.
    sibling, cached = next(iter(caches.items()))
    for path, entry in zip(paths, cached.shards, strict=False):
        if path in caches:
            continue
        identity = IdentityFile(path).read()
        if identity is None or identity.cluster != entry.cluster:
            raise ConfigError(
                f"{path} is missing, empty or restored alone, but {sibling} belongs to deployment {cached.deployment}. "
                "Next step: mount or put back the original directory, pass --join if other nodes have this shard, or "
                "restore all shards into a new --data-dir"
            )


def check_gateway(config: GatewayConfig) -> None:
    """Raise ConfigError if a file of a gateway is invalid."""
    security = _check_server(config, None, serves_grpc=config.grpc is not None)
    _check_dates(security)
    load_target_tls(config)


def load_target_tls(config: GatewayConfig) -> Tls | None:
    """Return the TLS settings for connections to nodes. The gateway's certificate is also its client certificate.

    Raises:
        ConfigError: A file is unreadable or invalid.
    """
    if config.target_ca is None:
        return None
    tls = Tls(config.target_ca, *((config.tls.certificate, config.tls.key) if config.tls is not None else ()))
    try:
        # gRPC accepts any content, and then fails every connection.
        BlockingRunner("reading the TLS files", FILE_READ_TIMEOUT_S).run_at_startup(tls.for_http)
    except OSError as error:
        raise ConfigError(f"target-ca: {error}") from None
    return tls


def _check_server(config: ServerConfig, peer_tls: TlsFiles | None, *, serves_grpc: bool) -> Security:
    supervisor = Supervisor(Metrics())
    security = Security(
        config.auth_file, config.tls, peer_tls, clock=SystemClock(), supervisor=supervisor, serves_grpc=serves_grpc
    )
    create_span_factory(enabled=config.traces)
    return security


def _check_dates(security: Security) -> None:
    """Raise ConfigError if a certificate has expired or is not yet valid. A starting server only logs this."""
    if security.date_errors:
        raise ConfigError(security.date_errors[0])
