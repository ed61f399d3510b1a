"""A node's validated, immutable configuration."""

import re
from collections.abc import Callable, Mapping
from dataclasses import dataclass, replace
from typing import Self

from durable_streams_cluster.common.errors import ConfigError
from durable_streams_cluster.common.ids import NodeId
from durable_streams_cluster.common.limits import KIB, MAX_SHARDS, Limits
from durable_streams_cluster.config.limits import LimitSettings
from durable_streams_cluster.config.prefix_policies import Policies, parse_policies
from durable_streams_cluster.config.proxy import parse_allow
from durable_streams_cluster.config.schema import (
    CLUSTER,
    GENERAL,
    LIMITS,
    LISTEN,
    LISTENERS,
    Address,
    TlsFiles,
    ValueType,
    parse_address,
    section,
)
from durable_streams_cluster.config.server import HTTP_HELP, OPS_HELP, ServerConfig
from durable_streams_cluster.config.sources import Values, resolve_arguments
from durable_streams_cluster.config.tls import PeerTlsSettings
from durable_streams_cluster.config.value_types import (
    ADDRESS,
    SWITCH,
    int_between,
    optional,
    parse_duration,
    split_list,
)
from durable_streams_common.parsing import as_ip, parse_host, parse_size

_PUBLIC_HTTPS = "https://*:*"


@dataclass(frozen=True, slots=True)
class InitialMember:
    """One entry of ``--initial-cluster``."""

    node: NodeId
    peer: Address


@dataclass(frozen=True, slots=True)
class Addresses:
    """The bound addresses, with ephemeral ports resolved. None means that the listener is not open."""

    http: Address
    grpc: Address | None = None
    peer: Address | None = None
    ops: Address | None = None


def parse_node(text: str) -> NodeId:
    """Validate a node name. Raises ValueError."""
    if not re.fullmatch(r"[A-Za-z0-9][A-Za-z0-9._-]{0,62}", text):
        raise ValueError(f"{text!r} is not a node name: at most 63 letters, digits, '.', '_' and '-'")
    return NodeId(text)


def parse_bucket(text: str) -> str:
    """Validate the location of a bucket, and return it without a trailing slash. Raises ValueError."""
    if "://" in text and not re.fullmatch(r"s3://[A-Za-z0-9._-]+(/[A-Za-z0-9._=-]+)*/?", text):
        raise ValueError(
            "must be a directory or s3://BUCKET/PREFIX, with only letters, digits, '.', '_', '=' and '-' in each part; "
            "put the endpoint into AWS_ENDPOINT_URL"
        )
    return text.rstrip("/") or text


def _parse_machine(text: str) -> str:
    if not re.fullmatch(r"[A-Za-z0-9._-]{0,253}", text):
        raise ValueError(f"{text!r} is not a machine name: at most 253 letters, digits, '.', '_' and '-'")
    return text


def _parse_members(text: str) -> tuple[InitialMember, ...]:
    members: list[InitialMember] = []
    for item in split_list(text):
        name, equals, address = item.partition("=")
        if not equals:
            raise ValueError(f"{item!r} is not NAME=HOST:PEERPORT")
        member = InitialMember(parse_node(name), parse_address(address))
        if any(member.node == other.node or member.peer == other.peer for other in members):
            raise ValueError(f"{item!r} repeats a name or an address")
        members.append(member)
    return tuple(members)


def _parse_webhooks(text: str) -> tuple[str, ...]:
    # Skip validation of the default, because it needs packages that the base install lacks.
    if text == _PUBLIC_HTTPS:
        return (text,)
    return () if text == "none" else parse_allow(text)  # "none" is needed because an empty variable counts as unset.


def _parse_compaction_threshold(text: str) -> int:
    size = parse_size(text)
    if size < KIB:
        raise ValueError(f"{text!r} is below the minimum of 1KiB; every compaction rewrites the whole document")
    return size


_SHARD_NUMBER = int_between(0, MAX_SHARDS - 1)
_SHARD = ValueType("NUMBER", lambda text: _SHARD_NUMBER.parse(text) if text else None, "integer")
_HOST = ValueType("HOST", lambda text: text and parse_host(text))
_NODE = ValueType("NAME", parse_node)
_MACHINE = ValueType("NAME", _parse_machine)
_MEMBERS = ValueType("NAME=HOST:PEERPORT,...", _parse_members, "list")
_PEERS = ValueType("HOST:PEERPORT,...", lambda text: tuple(map(parse_address, split_list(text))), "list")
_RESERVE = ValueType("SIZE", lambda text: 0 if text == "auto" else parse_size(text), "size")
_POLICIES = ValueType("PREFIX RULE=VALUE...,...", parse_policies, "rules")
_THRESHOLD = ValueType("SIZE", _parse_compaction_threshold, "size")
_PACK_AFTER = ValueType("TIME", lambda text: None if text == "off" else parse_duration(text, 365), "duration")
_DEADLINE = ValueType("TIME", lambda text: parse_duration(text, max_days=365), "duration")
_WEBHOOKS = ValueType("PATTERN,...", _parse_webhooks, "list")


@dataclass(frozen=True, slots=True)
class ListenConfig:
    """The configured listen addresses."""

    http: Address = LISTEN.flag("http", ADDRESS, "127.0.0.1:4437", HTTP_HELP)
    grpc: Address = LISTEN.flag(
        "grpc", ADDRESS, "127.0.0.1:4438", "listen address for the SDK, gateways and admin commands"
    )
    peer: Address = LISTEN.flag("peer", ADDRESS, "127.0.0.1:4439", "listen address for traffic between nodes")
    ops: Address = LISTEN.flag("ops", ADDRESS, "127.0.0.1:4440", OPS_HELP)
    shared_grpc: Address | None = None
    """A second gRPC address. If it is set, the processes of this host's shards share it and ``http``."""


@dataclass(frozen=True, slots=True)
class _NodeLimitSettings(LimitSettings):
    disk_reserve: int = LIMITS.setting(
        "disk-reserve",
        _RESERVE,
        "auto",
        "free disk space below which appends are rejected; auto is 512MiB, capped at 1/8 of the disk",
    )


@dataclass(frozen=True, slots=True, kw_only=True)
class Config(ServerConfig):
    """A node's configuration. Components receive only the section that they need."""

    data_dir: str = GENERAL.flag(
        "data-dir",
        ValueType("DIR", str, is_path=True),
        "./data",
        "data directory; only one process can use it at a time",
    )
    in_memory: bool = GENERAL.flag(
        "in-memory", SWITCH, "false", "keep data in memory and lose it at exit (single node only)"
    )
    listen: ListenConfig = section(ListenConfig)
    advertise: str = LISTEN.flag(
        "advertise", _HOST, "", "host that peers and clients dial; required if --peer or --grpc is a wildcard"
    )
    """If the setting is unset, this is the host of ``listen.peer``."""
    peer_tls: TlsFiles | None = section(PeerTlsSettings, PeerTlsSettings.to_files)
    node: NodeId = CLUSTER.flag("node", _NODE, "n1", "node name; must be unique in the cluster and cannot be changed")
    initial_cluster: tuple[InitialMember, ...] = CLUSTER.flag(
        "initial-cluster", _MEMBERS, "", "members with which to bootstrap a new cluster"
    )
    join: tuple[Address, ...] = CLUSTER.flag("join", _PEERS, "", "peer addresses of a running cluster to join")
    moved_from: tuple[Address, ...] = CLUSTER.flag(
        "moved-from",
        _PEERS,
        "",
        "previous peer addresses of nodes whose data directories were moved; never set it for a copy",
    )
    shards: int = CLUSTER.flag(
        "shards",
        int_between(1, MAX_SHARDS),
        "1",
        "number of shards, each an independent Raft group; admin restore --split-into increases it",
    )
    assigned_shard: int | None = CLUSTER.flag(
        "shard",
        _SHARD,
        "",
        "the shard that this process serves, from 0; if unset, serve runs one process for each shard",
    )
    directory: tuple[Address, ...] = CLUSTER.flag(
        "directory",
        _PEERS,
        "",
        "peer addresses of the members of shard 0, where the shards find each other; required if --shard is above 0",
    )
    machine: str = CLUSTER.flag(
        "machine",
        _MACHINE,
        "",
        "the machine that runs this node, over which the leaders of shards are spread; if unset, the node name",
    )
    limits: Limits = section(_NodeLimitSettings, LimitSettings.to_limits)
    policies: Policies = LIMITS.setting(
        "prefixes",
        _POLICIES,
        "",
        "stream policies by path prefix: ttl, max-bytes, retain-bytes, retain-age, compact-state, "
        "validate-state-events, event-offsets, reuse-deleted-paths",
    )
    erase_within_s: float = GENERAL.setting(
        "erase-within",
        _DEADLINE,
        "7d",
        "time within which deleted, expired and trimmed data is erased from the node's files; "
        "the node may rewrite its store twice in this time",
    )
    yjs_compaction_threshold: int = GENERAL.setting(
        "yjs.compaction-threshold",
        _THRESHOLD,
        "256KiB",
        "size of new updates that triggers compaction of a Yjs document",
    )
    pack_after_s: float | None = GENERAL.setting(
        "pack-after", _PACK_AFTER, "1h", "age at which the leader packs appends into compressed blocks, or off"
    )
    bucket: str | None = GENERAL.flag(
        "bucket",
        optional("URL", parse_bucket, is_path=True),
        "",
        "s3://BUCKET/PREFIX or a directory, to which appends move after pack-after; credentials come from AWS_*",
    )
    webhooks: tuple[str, ...] = GENERAL.setting(
        "webhooks.allow",
        _WEBHOOKS,
        _PUBLIC_HTTPS,
        "allowed webhook URLs, or none; a wildcard host matches only public addresses",
    )

    @property
    def shard(self) -> int:
        """The shard that this process serves. 0 if ``is_supervisor``."""
        return self.assigned_shard or 0

    @property
    def is_supervisor(self) -> bool:
        """Whether this process starts one child process per shard instead of serving a shard itself."""
        return self.shards > 1 and self.assigned_shard is None

    @classmethod
    def from_arguments(cls, arguments: Mapping[str, object], convert_path: Callable[[str], str] = str) -> Self:
        """Validate settings passed from Python, which are keyed and typed as in the TOML file. Raises ConfigError."""
        return cls.from_values(resolve_arguments(cls.settings(), arguments).convert_paths(convert_path))

    def _configured_host_names(self) -> list[str]:
        # Without public-url, the callback URLs of subscriptions can have the advertised name.
        return [*ServerConfig._configured_host_names(self), self.advertise]

    def _validate(self) -> Self:
        if not self.data_dir:
            self.values.reject("data-dir", "must not be empty")
        if self.peer_tls is not None and self.peer_tls.ca is None:
            self.values.reject("tls.peer-ca", "is required: without it, any client could impersonate a node")
        if self.bucket is not None and self.in_memory:
            self.values.reject("bucket", "cannot be combined with --in-memory: every restart would abandon its objects")
        listeners = {key: getattr(self.listen, key) for key in LISTENERS}
        config = self._validate_listeners(listeners, has_peer_tls=self.peer_tls is not None)
        self._check_membership()
        self._check_sharding()
        if Address(self.advertise, 0).is_wildcard:
            fix = "use a name or address that other hosts can dial"
            self.values.reject("advertise", f"{self.advertise} is a wildcard; {fix}")
        if warning := self._describe_address_mismatch():
            config = replace(config, warnings=(*config.warnings, warning))
        if self.advertise:
            return config
        for key in ("peer", "grpc"):
            if (address := listeners[key]).is_wildcard:
                self.values.reject("advertise", f"is required, because {key} listens on every interface ({address})")
        host = self.listen.peer.host
        values = self.values.override({"advertise": host}, "default: the host of --peer")
        return replace(config, advertise=host, values=values)

    def _describe_address_mismatch(self) -> str | None:
        """Return a warning if this node's entry in ``initial-cluster`` is not the address that it will advertise.

        Without ``advertise``, only the ports are compared, because the entry may be a name for the listen address.
        """
        listed = {member.node: member.peer for member in self.initial_cluster}.get(self.node)
        if listed is None:
            return None
        advertised = Address(self.advertise or self.listen.peer.host, self.listen.peer.port)
        hosts_match = not self.advertise or _normalize_host(listed.host) == _normalize_host(advertised.host)
        if hosts_match and listed.port == advertised.port:
            return None
        return (
            f"initial-cluster: {self.node} is listed as {listed}, but it advertises {advertised}, which its peers "
            "will dial. Next step: correct --advertise, the port of --peer or the entry, so that they match; NAT must "
            "keep the port number. If the node has moved, you only need to update its entry"
        )

    def _check_membership(self) -> None:
        reject = self.values.reject
        names = [member.node for member in self.initial_cluster]
        if self.in_memory and (len(names) > 1 or self.join):
            key = "initial-cluster" if len(names) > 1 else "join"
            reject(key, "--in-memory supports only a single node: Raft needs durable state to replicate safely")
        if self.join and names:
            reject("join", "cannot be combined with --initial-cluster; omit that to join a running cluster")
        if names and self.node not in names:
            reject(
                "initial-cluster", f"must include this node, {self.node} (--node), but lists only {', '.join(names)}"
            )

    def _check_sharding(self) -> None:
        reject = self.values.reject
        shard = self.shard
        if shard >= self.shards:
            reject("shard", f"{shard} must be below --shards, which is {self.shards}; shards are numbered from 0")
        if self.shards > 1 and self.in_memory:
            reject("shards", "--in-memory supports only one shard: an in-memory node cannot reach other processes")
        if self.directory and self.shards == 1:
            reject("directory", "applies only to a sharded deployment; also set --shards and --shard")
        if shard and not self.directory:
            reject("directory", f"is required for shard {shard}; list the peer addresses of the members of shard 0")


def _normalize_host(host: str) -> str:
    """Return the canonical spelling of an IP address or a host name, without resolving it."""
    ip = as_ip(host)
    if ip is not None:
        return str(ip)
    return host.lower().removesuffix(".")


def move_listeners(values: Values, base_port: int) -> Values:
    """Move the listeners that no flag sets to consecutive ports from ``base_port``. Raises ConfigError."""
    last_port = base_port + len(LISTENERS) - 1
    if base_port < 1 or last_port > 65535:
        raise ConfigError(
            f"--base-port {base_port}: the node would use ports {base_port} to {last_port}, "
            "but ports must be from 1 to 65535"
        )
    for port, key in enumerate(LISTENERS, base_port):
        if (source := values.source(key)) != f"flag --{key}":
            values = values.override({key: replace(values.get(key), port=port)}, f"{source}, with flag --base-port")
    return values
