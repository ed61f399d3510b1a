"""The table of all settings, and the value types that it uses.

Command-line flags, environment variables and TOML keys are all derived from ``SETTINGS``. A value parser takes text and
raises ValueError with the rule that was violated; ``sources`` adds the name and the source of the setting.
"""

import difflib
import re
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, replace
from typing import Literal, NoReturn

from durable_streams_cluster.common.errors import ConfigError
from durable_streams_common.parsing import DAY_S, as_ip, parse_seconds, split_address

ENV_PREFIX = "DURABLE_STREAMS_"
LISTENERS = ("http", "grpc", "peer", "ops")
"""A node's listeners, in the order of their default ports."""

Kind = Literal["text", "list", "switch", "duration", "size", "rules", "secret"]


@dataclass(frozen=True, slots=True)
class Setting:
    """The definition of one setting: its name, default, value type and help text."""

    key: str
    default: str
    metavar: str
    group: str
    help: str
    kind: Kind = "text"
    flag: bool = True
    """Whether it has a command-line flag. Flags are a stable interface, so there are deliberately few."""

    @property
    def env(self) -> str:
        """The environment variable's name.

        It never ends in ``_PORT`` or contains ``_SERVICE_``, to avoid collisions with variables that Kubernetes
        injects.
        """
        return ENV_PREFIX + re.sub("[-.]", "_", self.key).upper()


_LISTEN, _MEMBERS, _LIMITS, _GENERAL, _PROXY = "listeners", "cluster", "limits", "general", "proxy"
TLS_SETTINGS: tuple[Setting, ...] = (
    Setting("tls.cert", "", "FILE", _LISTEN, "server certificate chain (PEM) for client listeners", flag=False),
    Setting("tls.key", "", "FILE", _LISTEN, "private key of tls.cert", flag=False),
    Setting("tls.client-ca", "", "FILE", _LISTEN, "CA for client certificates; enables mutual TLS", flag=False),
)
PEER_TLS_SETTINGS: tuple[Setting, ...] = (
    Setting("tls.peer-cert", "", "FILE", _LISTEN, "certificate that this node presents to its peers", flag=False),
    Setting("tls.peer-key", "", "FILE", _LISTEN, "private key of tls.peer-cert", flag=False),
    Setting("tls.peer-ca", "", "FILE", _LISTEN, "CA for peers; must sign only this cluster's nodes", flag=False),
)
PROXY_SETTINGS: tuple[Setting, ...] = (
    Setting(
        "proxy.secret",
        "",
        "SECRET,...",
        _PROXY,
        "secrets that authenticate proxy clients; the first signs URLs; if unset, the proxy is disabled",
        "secret",
        flag=False,
    ),
    Setting("proxy.allow", "", "PATTERN,...", _PROXY, "allowed upstream URLs; * is a wildcard", "list", flag=False),
    Setting("proxy.routes", "", "NAME=URL,...", _PROXY, "upstream URL served at /x/NAME/", "list", flag=False),
    Setting("proxy.ttl", "24h", "TIME", _PROXY, "retention of a stored response, at most 30d", "duration", flag=False),
    Setting("proxy.max-bytes", "100MiB", "SIZE", _PROXY, "maximum stored size of a response", "size", flag=False),
    Setting("proxy.max-requests", "1000", "N", _PROXY, "maximum concurrent upstream requests", flag=False),
)
"""Settings of the durable proxy. They must be identical on all nodes and gateways."""
YJS_SETTING = Setting(
    "yjs.compaction-threshold",
    "256KiB",
    "SIZE",
    _GENERAL,
    "size of new updates that triggers compaction of a Yjs document",
    "size",
    flag=False,
)
WEBHOOKS_SETTING = Setting(
    "webhooks.allow",
    "https://*:*",
    "PATTERN,...",
    _GENERAL,
    "allowed webhook URLs, or none; a wildcard host matches only public addresses",
    "list",
    flag=False,
)
SETTINGS: tuple[Setting, ...] = (
    Setting("data-dir", "./data", "DIR", _GENERAL, "data directory; only one process can use it at a time"),
    Setting("in-memory", "false", "", _GENERAL, "keep data in memory and lose it at exit (single node only)", "switch"),
    Setting("http", "127.0.0.1:4437", "HOST:PORT", _LISTEN, "listen address for the Durable Streams HTTP API"),
    Setting("grpc", "127.0.0.1:4438", "HOST:PORT", _LISTEN, "listen address for the SDK, gateways and admin commands"),
    Setting("peer", "127.0.0.1:4439", "HOST:PORT", _LISTEN, "listen address for traffic between nodes"),
    Setting("ops", "127.0.0.1:4440", "HOST:PORT", _LISTEN, "listen address for /livez, /readyz and /metrics"),
    Setting(
        "advertise", "", "HOST", _LISTEN, "host that peers and clients dial; required if --peer or --grpc is a wildcard"
    ),
    Setting(
        "public-url", "", "URL", _LISTEN, "external base URL, if it differs from --http (e.g. behind a reverse proxy)"
    ),
    Setting(
        "cors-origins",
        "*",
        "URL,...",
        _LISTEN,
        "allowed CORS origins, such as https://app.example.com, which may send credentials; * allows all, without them",
        "list",
        flag=False,
    ),
    Setting(
        "cache-all-pages",
        "false",
        "",
        _LISTEN,
        "send the protocol's recommended Cache-Control with every page of data; reads may then be minutes old",
        "switch",
        flag=False,
    ),
    Setting("console", "true", "", _LISTEN, "serve the web console at /console/", "switch", flag=False),
    Setting(
        "auth-file",
        "",
        "FILE",
        _LISTEN,
        "access policy (docs/operations/security.md); if unset, access is unrestricted",
    ),
    Setting(
        "allow-unauthenticated",
        "false",
        "",
        _LISTEN,
        "allow non-loopback listeners without authentication; anyone who can connect may read and write",
        "switch",
    ),
    Setting("node", "n1", "NAME", _MEMBERS, "node name; must be unique in the cluster and cannot be changed"),
    Setting(
        "initial-cluster",
        "",
        "NAME=HOST:PEERPORT,...",
        _MEMBERS,
        "members with which to bootstrap a new cluster",
        "list",
    ),
    Setting("join", "", "HOST:PEERPORT,...", _MEMBERS, "peer addresses of a running cluster to join", "list"),
    Setting("shards", "1", "N", _MEMBERS, "number of shards, each an independent Raft group; cannot be changed later"),
    Setting(
        "shard",
        "",
        "NUMBER",
        _MEMBERS,
        "the shard that this process serves, from 0; if unset, serve runs one process for each shard",
    ),
    Setting(
        "directory",
        "",
        "HOST:PEERPORT,...",
        _MEMBERS,
        "peer addresses of the members of shard 0, where the shards find each other; required if --shard is above 0",
        "list",
    ),
    Setting(
        "machine",
        "",
        "NAME",
        _MEMBERS,
        "the machine that runs this node, over which the leaders of shards are spread; if unset, the node name",
    ),
    Setting("long-poll-timeout", "30s", "TIME", _LIMITS, "how long a long-poll read waits", "duration"),
    Setting(
        "sse-lifetime",
        "60s",
        "TIME",
        _LIMITS,
        "how long a live=sse response lasts before the client must reconnect",
        "duration",
    ),
    Setting(
        "max-append-bytes",
        "16MiB",
        "SIZE",
        _LIMITS,
        "maximum append size; at most 64MiB and at most 1/12 of --memory-budget",
        "size",
    ),
    Setting(
        "memory-budget",
        "512MiB",
        "SIZE",
        _LIMITS,
        "memory for the block cache, memtables and in-flight requests; the process needs about 90 MiB more",
        "size",
    ),
    Setting(
        "max-connections",
        "10000",
        "N",
        _LIMITS,
        "maximum concurrent HTTP connections, including live readers; further ones get 503",
        flag=False,
    ),
    Setting(
        "max-unauthenticated-connections",
        "0",
        "N",
        _LIMITS,
        "with an auth file, how many HTTP connections may stay open without credentials, including anonymous live "
        "readers; 0 allows an eighth of max-connections",
        flag=False,
    ),
    Setting(
        "drain-timeout",
        "10s",
        "TIME",
        _LIMITS,
        "how long in-flight requests may take to finish after SIGTERM",
        "duration",
        flag=False,
    ),
    Setting(
        "disk-reserve",
        "auto",
        "SIZE",
        _LIMITS,
        "free disk space below which appends are rejected; auto is 512MiB, capped at 1/8 of the disk",
        "size",
        flag=False,
    ),
    Setting(
        "prefixes",
        "",
        "PREFIX RULE=VALUE...,...",
        _LIMITS,
        "stream policies by path prefix: ttl, max-bytes, retain-bytes, retain-age, compact-state, "
        "validate-state-events, event-offsets",
        "rules",
        flag=False,
    ),
    Setting(
        "traces",
        "false",
        "",
        _GENERAL,
        "export OpenTelemetry traces; configure with OTEL_EXPORTER_OTLP_ENDPOINT and related variables",
        "switch",
        flag=False,
    ),
    Setting("log.format", "text", "text|json", _GENERAL, "plain text, or one JSON object per line", flag=False),
    Setting("log.level", "info", "LEVEL", _GENERAL, "debug, info, warning or error", flag=False),
    *TLS_SETTINGS,
    *PEER_TLS_SETTINGS,
    *PROXY_SETTINGS,
    YJS_SETTING,
    WEBHOOKS_SETTING,
)
BY_KEY: Mapping[str, Setting] = {setting.key: setting for setting in SETTINGS}

_GATEWAY = "gateway"
GATEWAY_SETTINGS: tuple[Setting, ...] = (
    Setting(
        "target",
        "127.0.0.1:4438",
        "HOST:GRPC,...",
        _GATEWAY,
        "--grpc addresses of nodes; one is enough, but list several for failover",
        "list",
    ),
    Setting(
        "token",
        "",
        "TOKEN",
        _GATEWAY,
        "token sent to the nodes; if unset, one is signed with the auth-file's key",
        flag=False,
    ),
    Setting(
        "workers",
        "1",
        "N",
        _GATEWAY,
        "number of processes sharing --http and --grpc; they use consecutive ports from --ops",
    ),
    replace(BY_KEY["http"], default="127.0.0.1:4537"),
    replace(BY_KEY["grpc"], default="", help="listen address for the SDK, such as 127.0.0.1:4538; off if unset"),
    replace(BY_KEY["ops"], default="127.0.0.1:4540"),
    *(
        BY_KEY[key]
        for key in (
            "public-url",
            "cors-origins",
            "cache-all-pages",
            "console",
            "auth-file",
            "allow-unauthenticated",
            "long-poll-timeout",
            "sse-lifetime",
        )
    ),
    BY_KEY["max-append-bytes"],
    replace(
        BY_KEY["memory-budget"],
        default="256MiB",
        help="memory for in-flight requests and cached pages; the process needs about 90 MiB more",
    ),
    *(BY_KEY[key] for key in ("max-connections", "max-unauthenticated-connections")),
    *(BY_KEY[key] for key in ("drain-timeout", "traces", "log.format", "log.level")),
    Setting(
        "target-ca", "", "FILE", _GATEWAY, "CA for verifying the nodes at --target; enables TLS to them", flag=False
    ),
    *TLS_SETTINGS,
    *PROXY_SETTINGS,
)
"""Settings of ``durable-streams gateway``. A name shared with a node setting has the same meaning."""

CLIENT_ENV = tuple(ENV_PREFIX + name for name in ("CONFIG", "TARGET", "TOKEN", "CA"))
"""Recognized variables that are not server settings: the config file path, and those of the client commands."""

# With enableServiceLinks, Kubernetes injects these variables for every Service in the namespace whose name starts with
# durable-streams. A plain ..._PORT counts only if its value is a URL: DURABLE_STREAMS_PORT=8080 is a user's mistake and
# deserves a warning.
_SERVICE_LINK = re.compile(
    r"DURABLE_STREAMS_(\w+_)?(SERVICE_(HOST|PORT(_\w+)?)|PORT_\d+_(TCP|UDP|SCTP)(_(PROTO|PORT|ADDR))?)"
)
_SERVICE_LINK_URL = re.compile(r"(tcp|udp|sctp)://")


def is_service_link(name: str, value: str) -> bool:
    """Return whether Kubernetes injected this variable for a Service named ``durable-streams...``."""
    if name.endswith("_PORT") and _SERVICE_LINK_URL.match(value):
        return True
    return _SERVICE_LINK.fullmatch(name) is not None


@dataclass(frozen=True, slots=True)
class Address:
    """A host (IPv6 without brackets) and a port. Port 0 requests an ephemeral port."""

    host: str
    port: int

    def __str__(self) -> str:
        return f"[{self.host}]:{self.port}" if ":" in self.host else f"{self.host}:{self.port}"

    @property
    def is_wildcard(self) -> bool:
        """Whether the host means all interfaces, and so cannot be dialed."""
        ip = as_ip(self.host)
        return ip is not None and ip.is_unspecified

    @property
    def is_loopback(self) -> bool:
        """Whether the host is a loopback address or ``localhost``. Other names may resolve to anything."""
        ip = as_ip(self.host)
        return self.host.lower() == "localhost" if ip is None else ip.is_loopback


@dataclass(frozen=True, slots=True)
class TlsFiles:
    """Paths of the PEM files for one kind of listener."""

    certificate: str
    key: str
    ca: str | None
    """CA for verifying the remote side's certificate. None means that no certificate is required."""


def reject_unknown_key(key: str, source: str, valid_keys: Iterable[str]) -> NoReturn:
    """Raise ConfigError for an unknown setting, suggesting the closest valid name."""
    matches = difflib.get_close_matches(key.replace("_", "-"), list(valid_keys), n=1)
    hint = f"; did you mean {matches[0]!r}?" if matches else ""
    raise ConfigError(f"{source}: unknown setting {key!r}{hint}")


def parse_address(text: str) -> Address:
    """Parse ``HOST:PORT`` or ``[IPv6]:PORT``. Raises ValueError."""
    return Address(*split_address(text))


def parse_duration(text: str, max_days: int = 1) -> float:
    """Parse a duration into seconds. It must be positive and at most ``max_days`` days. Raises ValueError."""
    seconds = parse_seconds(text)
    if not 0 < seconds <= max_days * DAY_S:
        raise ValueError(f"{text!r} must be more than zero and at most {f'{max_days}d' if max_days > 1 else '24h'}")
    return seconds
