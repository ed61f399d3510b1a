"""A node's validated, immutable configuration, with the source of each value."""

import re
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace

from durable_streams_cluster.common.errors import ConfigError
from durable_streams_cluster.common.ids import NodeId
from durable_streams_cluster.common.limits import (
    KIB,
    MAX_APPEND_BYTES,
    MAX_CONNECTIONS,
    MAX_SHARDS,
    MIB,
    MIN_CONNECTIONS,
    MIN_MEMORY_BUDGET,
    Limits,
    MemoryShares,
)
from durable_streams_cluster.config.prefix_policies import Policies, parse_policies
from durable_streams_cluster.config.proxy import ProxyConfig, parse_allow
from durable_streams_cluster.config.schema import (
    BY_KEY,
    LISTENERS,
    SETTINGS,
    WEBHOOKS_SETTING,
    Address,
    TlsFiles,
    parse_address,
    parse_duration,
)
from durable_streams_cluster.config.sources import (
    SettingValue,
    Values,
    int_between,
    one_of,
    parse_switch,
    parse_url,
    resolve,
    resolve_arguments,
    split_list,
    to_toml,
    unknown_env_warnings,
)
from durable_streams_common.parsing import parse_host, parse_size


@dataclass(frozen=True, slots=True)
class Member:
    """One entry of ``--initial-cluster``."""

    node: NodeId
    peer: Address


@dataclass(frozen=True, slots=True)
class ListenConfig:
    """The configured listen addresses."""

    http: Address
    grpc: Address
    peer: Address
    ops: Address
    shared_grpc: Address | None = None
    """A second gRPC address. If it is set, the processes of this host's shards share it and ``http``."""


@dataclass(frozen=True, slots=True)
class Addresses:
    """The bound addresses, with ephemeral ports resolved. None means that the listener is not open."""

    http: Address
    grpc: Address | None = None
    peer: Address | None = None
    ops: Address | None = None


@dataclass(frozen=True, slots=True)
class LogConfig:
    """The log format and level."""

    format: str
    """``text`` or ``json``."""
    level: str
    """``debug``, ``info``, ``warning`` or ``error``."""


@dataclass(frozen=True, slots=True)
class Config:
    """A node's configuration. Create it with :meth:`load` or :meth:`from_arguments`, which validate it.

    Components receive only the section that they need.
    """

    node: NodeId
    data_dir: str
    in_memory: bool
    listen: ListenConfig
    advertise: str
    public_url: str | None
    origins: frozenset[bytes] | None
    """Allowed CORS origins. None allows all."""
    has_console: bool
    cache_all_pages: bool
    """Whether HTTP caches may reuse pages that can be stale (``http_api.caching``)."""
    initial_cluster: tuple[Member, ...]
    join: tuple[Address, ...]
    shards: int
    """The number of shards in the deployment."""
    shard: int
    """The shard that this process serves. 0 if ``is_supervisor``."""
    is_supervisor: bool
    """Whether this process starts one child process per shard instead of serving a shard itself."""
    directory: tuple[Address, ...]
    """Peer addresses of the members of shard 0. The members of shard 0 do not need them."""
    machine: str
    """The machine that runs this node, for leader balancing. If empty, the node name identifies the machine."""
    auth_file: str | None
    """Path of the authorization policy (``auth.policy``)."""
    tls: TlsFiles | None
    """TLS files of the client and ops listeners."""
    peer_tls: TlsFiles | None
    """TLS files for connections between nodes."""
    allow_unauthenticated: bool
    traces: bool
    """Whether requests and writes are traced (``telemetry.otel``)."""
    log: LogConfig
    limits: Limits
    policies: Policies
    proxy: ProxyConfig
    yjs_compaction_threshold: int
    """Bytes of new updates that trigger the compaction of a Yjs document."""
    webhooks: tuple[str, ...]
    """Allowed webhook URLs, as ``egress.allowlist`` patterns."""
    raw_values: tuple[SettingValue, ...]
    warnings: tuple[str, ...]
    """Non-fatal configuration problems, to be logged at startup."""

    @staticmethod
    def load(
        argv_values: Mapping[str, str],
        environ: Mapping[str, str],
        file_text: str | None,
        file_name: str = "--config",
        *,
        base_port: int | None = None,
    ) -> "Config":
        """Resolve and validate all settings. Raises ConfigError.

        ``argv_values`` is keyed by setting name. ``base_port`` moves the listeners that it does not name to consecutive
        ports, on the hosts that they would otherwise have.
        """
        values = resolve(SETTINGS, argv_values, environ, file_text, file_name)
        if base_port is not None:
            values |= {key: value for key, value in _move_listeners(values, base_port) if key not in argv_values}
        return _build(values, unknown_env_warnings(environ))

    @staticmethod
    def from_arguments(arguments: Mapping[str, object]) -> "Config":
        """Validate settings passed from Python, keyed by name and typed as in the TOML file. Raises ConfigError."""
        values = resolve_arguments(SETTINGS, arguments)
        return _build(values, ())

    def override(self, settings: Mapping[str, object], source: str) -> "Config":
        """Return a configuration in which ``settings``, keyed by name, have new values. Raises ConfigError."""
        values = {value.key: value for value in self.raw_values}
        return _build(values | {key: SettingValue(key, str(value), source) for key, value in settings.items()}, ())

    def to_toml(self) -> str:
        """Return the effective settings as TOML that :meth:`load` accepts, with each source in a comment."""
        return to_toml(self.raw_values, BY_KEY)


# --- Parsing and validation.


def _move_listeners(raw_values: Mapping[str, SettingValue], base_port: int) -> Iterator[tuple[str, SettingValue]]:
    last_port = base_port + len(LISTENERS) - 1
    if base_port < 1 or last_port > 65535:
        raise ConfigError(
            f"--base-port {base_port}: the node would use ports {base_port} to {last_port}, "
            "but ports must be from 1 to 65535"
        )
    for port, key in enumerate(LISTENERS, base_port):
        address = replace(Values(raw_values).get(key, parse_address), port=port)
        yield key, SettingValue(key, str(address), f"{raw_values[key].source}, with flag --base-port")


def _build(raw_values: dict[str, SettingValue], warnings: tuple[str, ...]) -> Config:
    values = Values(raw_values)
    listen = ListenConfig(*parse_listeners(values, LISTENERS))
    advertise = _parse_advertise(values, listen)
    if not raw_values["advertise"].text:
        raw_values["advertise"] = SettingValue("advertise", advertise, "default: the host of --peer")
    node = values.get("node", parse_node)
    in_memory = values.get("in-memory", parse_switch)
    initial, join = _parse_membership(values, node, in_memory)
    shards, shard, directory = _parse_sharding(values, in_memory)
    data_dir = values.text("data-dir")
    if not data_dir:
        values.reject("data-dir", "must not be empty")
    return Config(
        node=node,
        data_dir=data_dir,
        in_memory=in_memory,
        listen=listen,
        advertise=advertise,
        public_url=values.get("public-url", parse_url),
        origins=values.get("cors-origins", parse_origins),
        has_console=values.get("console", parse_switch),
        cache_all_pages=values.get("cache-all-pages", parse_switch),
        initial_cluster=initial,
        join=join,
        shards=shards,
        shard=shard or 0,
        is_supervisor=shards > 1 and shard is None,
        directory=directory,
        machine=values.get("machine", _parse_machine),
        auth_file=values.text("auth-file") or None,
        tls=parse_tls(values, "tls.cert", "tls.key", "tls.client-ca"),
        peer_tls=_parse_peer_tls(values),
        allow_unauthenticated=values.get("allow-unauthenticated", parse_switch),
        traces=values.get("traces", parse_switch),
        log=parse_log_config(values),
        limits=replace(
            parse_limits(values),
            disk_reserve=values.get("disk-reserve", lambda text: 0 if text == "auto" else parse_size(text)),
        ),
        policies=values.get("prefixes", parse_policies),
        proxy=ProxyConfig.from_values(values),
        yjs_compaction_threshold=values.get("yjs.compaction-threshold", _parse_compaction_threshold),
        webhooks=values.get("webhooks.allow", _parse_webhooks),
        raw_values=tuple(raw_values.values()),
        warnings=(*warnings, *cors_warnings(values)),
    )


def parse_origins(text: str) -> frozenset[bytes] | None:
    """Parse comma-separated ``SCHEME://HOST[:PORT]`` origins. Return None for ``*``. Raises ValueError."""
    origins = split_list(text)
    if origins == ["*"]:
        return None
    for origin in origins:
        if not re.fullmatch(r"[a-z][a-z0-9+.-]*://[a-z0-9.:\[\]_-]+", origin):
            raise ValueError(
                f"{origin!r} is not an origin; use the form https://app.example.com (no path), or * for all"
            )
    # Browsers omit the default port from the Origin header.
    return frozenset(re.sub(r"^(http://.+):80$|^(https://.+):443$", r"\1\2", origin).encode() for origin in origins)


def cors_warnings(values: Values) -> tuple[str, ...]:
    """Return a warning if a non-loopback HTTP listener allows every CORS origin."""
    http = values.get("http", parse_address)
    if http.is_loopback or values.get("cors-origins", parse_origins) is not None:
        return ()
    return (f"cors-origins: {http} accepts requests from any website; list your origins, e.g. https://app.example.com",)


def parse_log_config(values: Values) -> LogConfig:
    """Parse the ``log.*`` settings."""
    return LogConfig(
        format=values.get("log.format", one_of("text", "json")),
        level=values.get("log.level", one_of("debug", "info", "warning", "error")),
    )


def parse_listeners(values: Values, keys: Sequence[str]) -> list[Address]:
    """Parse listen addresses. They must be distinct, and loopback-only unless callers are authenticated.

    ``allow-unauthenticated`` lifts the second rule.
    """
    allow_unauthenticated = values.get("allow-unauthenticated", parse_switch)
    authenticated = {"http", "grpc", "ops"} if values.text("auth-file") or values.has("tls.client-ca") else set()
    if values.has("tls.peer-ca"):
        authenticated.add("peer")
    seen: dict[Address, str] = {}
    for key in keys:
        address = values.get(key, parse_address)
        if address.port and address in seen:
            values.reject(key, f"{address} is already used by {seen[address]}")
        seen[address] = key
        if not address.is_loopback and not allow_unauthenticated and key not in authenticated:
            fix = "enable authentication (--auth-file)" if key != "peer" else "enable peer TLS (tls.peer-ca)"
            values.reject(
                key,
                f"{address} can be reached by other machines without authentication; listen on 127.0.0.1, "
                f"{fix}, or pass --allow-unauthenticated",
            )
    return [values.get(key, parse_address) for key in keys]


def parse_tls(values: Values, certificate: str, key: str, ca: str) -> TlsFiles | None:
    """Return the TLS files named by the three settings, or None if none of them is set."""
    files = TlsFiles(values.text(certificate), values.text(key), values.text(ca) or None)
    if not files.certificate and not files.key and files.ca is None:
        return None
    for required in (certificate, key):
        if not values.text(required):
            values.reject(required, f"is required: TLS needs both {certificate} and {key}")
    return files


def _parse_peer_tls(values: Values) -> TlsFiles | None:
    files = parse_tls(values, "tls.peer-cert", "tls.peer-key", "tls.peer-ca")
    if files is not None and files.ca is None:
        values.reject("tls.peer-ca", "is required: without it, any client could impersonate a node")
    return files


def _parse_advertise(values: Values, listen: ListenConfig) -> str:
    """Return the host that others dial. It defaults to the peer listener's host unless a wildcard is bound."""
    if values.text("advertise"):
        host = values.get("advertise", parse_host)
        if Address(host, 0).is_wildcard:
            values.reject("advertise", f"{host} is a wildcard; use a name or address that other hosts can dial")
        return host
    for key, address in (("peer", listen.peer), ("grpc", listen.grpc)):
        if address.is_wildcard:
            values.reject("advertise", f"is required, because {key} listens on every interface ({address})")
    return listen.peer.host


def _parse_membership(values: Values, node: NodeId, in_memory: bool) -> tuple[tuple[Member, ...], tuple[Address, ...]]:
    """Return the initial members of a new cluster, and the peer addresses of a running cluster to join."""
    members = values.get("initial-cluster", _parse_members)
    join = values.get("join", _parse_addresses)
    multi_node_key = next(
        (key for key, is_set in (("initial-cluster", len(members) > 1), ("join", bool(join))) if is_set), None
    )
    if multi_node_key and in_memory:
        values.reject(
            multi_node_key, "--in-memory supports only a single node: Raft needs durable state to replicate safely"
        )
    if join and members:
        values.reject("join", "cannot be combined with --initial-cluster; omit that to join a running cluster")
    if members and node not in {member.node for member in members}:
        names = ", ".join(member.node for member in members)
        values.reject("initial-cluster", f"must include this node, {node} (--node), but lists only {names}")
    return members, join


def _parse_sharding(values: Values, in_memory: bool) -> tuple[int, int | None, tuple[Address, ...]]:
    """Return the shard count, the shard of this process if one is set, and the peer addresses of shard 0."""
    shards = values.get("shards", int_between(1, MAX_SHARDS))
    shard = values.get("shard", int_between(0, MAX_SHARDS - 1)) if values.text("shard") else None
    directory = values.get("directory", _parse_addresses)
    if shard is not None and shard >= shards:
        values.reject("shard", f"{shard} must be below --shards, which is {shards}; shards are numbered from 0")
    if shards > 1 and in_memory:
        values.reject("shards", "--in-memory supports only one shard: an in-memory node cannot reach other processes")
    if directory and shards == 1:
        values.reject("directory", "applies only to a sharded deployment; also set --shards and --shard")
    if shard and not directory:
        values.reject("directory", f"is required for shard {shard}; list the peer addresses of the members of shard 0")
    return shards, shard, directory


def _parse_addresses(text: str) -> tuple[Address, ...]:
    return tuple(parse_address(item) for item in split_list(text))


def parse_limits(values: Values) -> Limits:
    """Parse the limits. The in-flight limit derives from the memory budget and must fit the largest append."""
    limits = Limits()
    append = values.get("max-append-bytes", parse_size)
    budget = values.get("memory-budget", parse_size)
    if append > MAX_APPEND_BYTES:
        bound = f"{MAX_APPEND_BYTES // MIB}MiB ({MAX_APPEND_BYTES} bytes)"
        values.reject("max-append-bytes", f"{append} bytes exceeds the maximum of {bound}")
    if budget < MIN_MEMORY_BUDGET:
        values.reject("memory-budget", f"{budget} bytes is below the minimum of {MIN_MEMORY_BUDGET // MIB}MiB")
    if append > (inflight := MemoryShares.from_budget(budget).inflight_bytes):
        values.reject(
            "max-append-bytes",
            f"{append} bytes exceeds the in-flight limit of {inflight} bytes; raise memory-budget (now {budget} bytes)",
        )
    return replace(
        limits,
        max_append_bytes=append,
        max_inflight_bytes=inflight,
        memory_budget=budget,
        max_unsent_bytes=budget // 16,
        long_poll_timeout_s=values.get("long-poll-timeout", parse_duration),
        sse_lifetime_s=values.get("sse-lifetime", parse_duration),
        max_connections=values.get("max-connections", int_between(MIN_CONNECTIONS, MAX_CONNECTIONS)),
        max_unauthenticated_connections=values.get("max-unauthenticated-connections", int_between(0, MAX_CONNECTIONS)),
        drain_timeout_s=values.get("drain-timeout", parse_duration),
    )


def parse_node(text: str) -> NodeId:
    """Validate a node name. Raises ValueError."""
    if not re.fullmatch(r"[A-Za-z0-9][A-Za-z0-9._-]{0,62}", text):
        raise ValueError(f"{text!r} is not a node name: at most 63 letters, digits, '.', '_' and '-'")
    return NodeId(text)


def _parse_machine(text: str) -> str:
    if not re.fullmatch(r"[A-Za-z0-9._-]{0,253}", text):
        raise ValueError(f"{text!r} is not a machine name: at most 253 letters, digits, '.', '_' and '-'")
    return text


def _parse_members(text: str) -> tuple[Member, ...]:
    members: list[Member] = []
    for item in split_list(text):
        name, equals, address = item.partition("=")
        if not equals:
            raise ValueError(f"{item!r} is not NAME=HOST:PEERPORT")
        member = Member(parse_node(name), parse_address(address))
        if any(member.node == other.node or member.peer == other.peer for other in members):
            raise ValueError(f"{item!r} repeats a name or an address")
        members.append(member)
    return tuple(members)


def _parse_webhooks(text: str) -> tuple[str, ...]:
    # Skip validation of the default, because it needs packages that the base install lacks.
    if text == WEBHOOKS_SETTING.default:
        return tuple(split_list(text))
    return () if text == "none" else parse_allow(text)  # "none" is needed because an empty variable counts as unset.


def _parse_compaction_threshold(text: str) -> int:
    size = parse_size(text)
    if size < KIB:
        raise ValueError(f"{text!r} is below the minimum of 1KiB; every compaction rewrites the whole document")
    return size
