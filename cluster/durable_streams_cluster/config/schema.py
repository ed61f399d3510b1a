"""The table of all settings, and the value types that it uses.

Command-line flags, environment variables and TOML keys are all derived from ``SETTINGS``. A value parser takes text and
raises ValueError with the rule that was violated; ``sources`` adds the name and the source of the setting.
"""

import difflib
import re
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, replace
from typing import Literal, NoReturn

from durable_streams_client._internal.parsing import DAY_S, as_ip, parse_seconds, split_address
from durable_streams_cluster.common.errors import ConfigError

ENV_PREFIX = "DURABLE_STREAMS_"

Kind = Literal["text", "list", "switch", "duration", "size", "rules", "secret"]


@dataclass(frozen=True, slots=True)
class Setting:
    """One row of the table: a name, how its value is written, and what it is for."""

    key: str
    default: str
    metavar: str
    group: str
    help: str
    kind: Kind = "text"
    flag: bool = True
    """False: only in the environment and the file (the command line is a contract, and small)."""

    @property
    def env(self) -> str:
        """The name in the environment; never ends in ``_PORT``, nor has ``_SERVICE_``: Kubernetes injects those."""
        return ENV_PREFIX + re.sub("[-.]", "_", self.key).upper()


_LISTEN, _MEMBERS, _LIMITS, _OTHER, _PROXY = "listeners", "the cluster", "limits", "the node", "the proxy"
TLS_SETTINGS: tuple[Setting, ...] = (
    Setting("tls.cert", "", "FILE", _LISTEN, "what listeners for clients show: PEM, with its chain", flag=False),
    Setting("tls.key", "", "FILE", _LISTEN, "the key of tls.cert", flag=False),
    Setting("tls.client-ca", "", "FILE", _LISTEN, "who vouches for clients: each must show a certificate", flag=False),
)
PEER_TLS_SETTINGS: tuple[Setting, ...] = (
    Setting("tls.peer-cert", "", "FILE", _LISTEN, "what this node shows to the others, and they to it", flag=False),
    Setting("tls.peer-key", "", "FILE", _LISTEN, "the key of tls.peer-cert", flag=False),
    Setting("tls.peer-ca", "", "FILE", _LISTEN, "who vouches for nodes of this cluster, and nobody else", flag=False),
)
PROXY_SETTINGS: tuple[Setting, ...] = (
    Setting(
        "proxy.secret",
        "",
        "SECRET,...",
        _PROXY,
        "who has one may have other servers asked; the first signs URLs; without one there is no proxy",
        "secret",
        flag=False,
    ),
    Setting("proxy.allow", "", "PATTERN,...", _PROXY, "URLs that may be asked for, with * for any", "list", flag=False),
    Setting("proxy.routes", "", "NAME=URL,...", _PROXY, "what stands below /x/NAME/", "list", flag=False),
    Setting("proxy.ttl", "24h", "TIME", _PROXY, "how long a response is kept, at most 30d", "duration", flag=False),
    Setting("proxy.max-bytes", "100MiB", "SIZE", _PROXY, "the most that is kept of one response", "size", flag=False),
    Setting("proxy.max-requests", "1000", "N", _PROXY, "requests to other servers at a time", flag=False),
)
"""Of the durable proxy, in nodes and gateways alike; on all of them the same."""
YJS_SETTING = Setting(
    "yjs.compaction-threshold",
    "256KiB",
    "SIZE",
    _OTHER,
    "updates of a Yjs document are merged when there is so much",
    "size",
    flag=False,
)
WEBHOOKS_SETTING = Setting(
    "webhooks.allow",
    "https://*:*",
    "PATTERN,...",
    _OTHER,
    "URLs that subscriptions may wake workers at, or none; what * stands for is on the public internet",
    "list",
    flag=False,
)
SETTINGS: tuple[Setting, ...] = (
    Setting("data-dir", "./data", "DIR", _OTHER, "where streams are stored; one process at a time holds it"),
    Setting("in-memory", "false", "", _OTHER, "store nothing on disk: all is lost at exit (one voter only)", "switch"),
    Setting("http", "127.0.0.1:4437", "HOST:PORT", _LISTEN, "Durable Streams protocol, for browsers and any client"),
    Setting("grpc", "127.0.0.1:4438", "HOST:PORT", _LISTEN, "operators (durable-streams admin), and the client SDK"),
    Setting("peer", "127.0.0.1:4439", "HOST:PORT", _LISTEN, "the other nodes of the cluster"),
    Setting("ops", "127.0.0.1:4440", "HOST:PORT", _LISTEN, "/livez, /readyz and /metrics"),
    Setting(
        "advertise", "", "HOST", _LISTEN, "name others reach this node by; needed when --peer or --grpc is a wildcard"
    ),
    Setting(
        "public-url", "", "URL", _LISTEN, "the address browsers use, where it differs from --http (behind a proxy)"
    ),
    Setting(
        "cors-origins",
        "*",
        "URL,...",
        _LISTEN,
        "whose web pages may use it, such as https://app.example.com; * for all",
        "list",
        flag=False,
    ),
    Setting("auth-file", "", "FILE", _LISTEN, "who may do what (docs/security.md); without one, anyone may do all"),
    Setting(
        "allow-unauthenticated",
        "false",
        "",
        _LISTEN,
        "without --auth-file: let anyone who reaches a listener read and write",
        "switch",
    ),
    Setting("node", "n1", "NAME", _MEMBERS, "this node's name, unique in the cluster and kept for good"),
    Setting("initial-cluster", "", "NAME=HOST:PEERPORT,...", _MEMBERS, "the members of a new cluster", "list"),
    Setting("join", "", "HOST:PEERPORT,...", _MEMBERS, "nodes of a running cluster to join", "list"),
    Setting("long-poll-timeout", "30s", "TIME", _LIMITS, "how long a live=long-poll read waits", "duration"),
    Setting(
        "sse-lifetime", "60s", "TIME", _LIMITS, "how long one live=sse response lasts before it reconnects", "duration"
    ),
    Setting(
        "max-append-bytes",
        "16MiB",
        "SIZE",
        _LIMITS,
        "the largest body of one append, at most 64MiB and a twelfth of --memory-budget",
        "size",
    ),
    Setting(
        "memory-budget",
        "512MiB",
        "SIZE",
        _LIMITS,
        "for block cache, memtables and bytes in flight; about 60 MiB come on top",
        "size",
    ),
    Setting(
        "max-connections",
        "10000",
        "N",
        _LIMITS,
        "clients at a time, most of them readers that wait; one more is answered 503",
        flag=False,
    ),
    Setting(
        "drain-timeout",
        "10s",
        "TIME",
        _LIMITS,
        "how long it has to finish what is in flight, once it is told to end (SIGTERM)",
        "duration",
        flag=False,
    ),
    Setting(
        "disk-reserve",
        "auto",
        "SIZE",
        _LIMITS,
        "free space below which appends are refused; auto: 512MiB, or an eighth of a smaller disk",
        "size",
        flag=False,
    ),
    Setting(
        "prefixes",
        "",
        "PREFIX RULE=VALUE...,...",
        _LIMITS,
        "what streams get by the beginning of their path: ttl, max-bytes, retain-bytes, retain-age, compact-state, "
        "validate-state-events, event-offsets",
        "rules",
        flag=False,
    ),
    Setting(
        "traces",
        "false",
        "",
        _OTHER,
        "send OpenTelemetry traces; where to is said by OTEL_EXPORTER_OTLP_ENDPOINT and its like",
        "switch",
        flag=False,
    ),
    Setting("log.format", "text", "text|json", _OTHER, "lines for people, or one JSON object a line", flag=False),
    Setting("log.level", "info", "LEVEL", _OTHER, "debug, info, warning or error", flag=False),
    *TLS_SETTINGS,
    *PEER_TLS_SETTINGS,
    *PROXY_SETTINGS,
    YJS_SETTING,
    WEBHOOKS_SETTING,
)
BY_KEY: Mapping[str, Setting] = {setting.key: setting for setting in SETTINGS}

_GATEWAY = "the gateway"
GATEWAY_SETTINGS: tuple[Setting, ...] = (
    Setting(
        "target",
        "127.0.0.1:4438",
        "HOST:GRPC,...",
        _GATEWAY,
        "--grpc listeners of nodes; one will do, several survive",
        "list",
    ),
    Setting("token", "", "TOKEN", _GATEWAY, "for the nodes; unset: one that the auth-file's key signs", flag=False),
    Setting("workers", "1", "N", _GATEWAY, "processes that share --http; the ops listener of each is one port higher"),
    replace(BY_KEY["http"], default="127.0.0.1:4537"),
    replace(BY_KEY["ops"], default="127.0.0.1:4540"),
    *(
        BY_KEY[key]
        for key in (
            "public-url",
            "cors-origins",
            "auth-file",
            "allow-unauthenticated",
            "long-poll-timeout",
            "sse-lifetime",
        )
    ),
    BY_KEY["max-append-bytes"],
    replace(
        BY_KEY["memory-budget"], default="256MiB", help="for bytes in flight and new pages; about 60 MiB come on top"
    ),
    *(BY_KEY[key] for key in ("max-connections", "drain-timeout", "traces", "log.format", "log.level")),
    Setting(
        "target-ca", "", "FILE", _GATEWAY, "who vouches for the nodes at --target, which TLS is spoken with", flag=False
    ),
    *TLS_SETTINGS,
    *PROXY_SETTINGS,
)
"""Of ``durable-streams gateway``. What has the name of a node's setting is the same thing."""

CLIENT_ENV = tuple(ENV_PREFIX + name for name in ("CONFIG", "TARGET", "TOKEN", "CA"))
"""Known names that are no setting: the file itself, and what the client commands read."""

# What Kubernetes puts into every container for each Service of the namespace whose name starts with durable-streams
# (enableServiceLinks). A bare ..._PORT is theirs only with a URL in it: DURABLE_STREAMS_PORT=8080 is a mistake to tell.
_SERVICE_LINK = re.compile(
    r"DURABLE_STREAMS_(\w+_)?(SERVICE_(HOST|PORT(_\w+)?)|PORT_\d+_(TCP|UDP|SCTP)(_(PROTO|PORT|ADDR))?)"
)
_SERVICE_LINK_URL = re.compile(r"(tcp|udp|sctp)://")


def is_service_link(name: str, value: str) -> bool:
    """Tell whether this is a variable that Kubernetes injected for some Service called ``durable-streams...``."""
    if name.endswith("_PORT") and _SERVICE_LINK_URL.match(value):
        return True
    return _SERVICE_LINK.fullmatch(name) is not None


@dataclass(frozen=True, slots=True)
class Address:
    """A host (IPv6 without brackets) and a port; port 0 means that the system picks one."""

    host: str
    port: int

    def __str__(self) -> str:
        return f"[{self.host}]:{self.port}" if ":" in self.host else f"{self.host}:{self.port}"

    @property
    def is_wildcard(self) -> bool:
        """Every interface: nothing that another machine could dial."""
        ip = as_ip(self.host)
        return ip is not None and ip.is_unspecified

    @property
    def is_loopback(self) -> bool:
        """Reachable from this machine only. A name other than localhost may resolve to anything: not loopback."""
        ip = as_ip(self.host)
        return self.host.lower() == "localhost" if ip is None else ip.is_loopback


@dataclass(frozen=True, slots=True)
class TlsFiles:
    """PEM files of one kind of listener."""

    certificate: str
    key: str
    ca: str | None
    """Who vouches for the other end; None: nobody has to."""


def unknown_key(key: str, source: str, known: Iterable[str]) -> NoReturn:
    """Refuse a name that is no setting, and say which one may have been meant."""
    near = difflib.get_close_matches(key.replace("_", "-"), list(known), n=1)
    hint = f"; did you mean {near[0]!r}?" if near else ""
    raise ConfigError(f"{source}: unknown setting {key!r}{hint}")


def parse_address(text: str) -> Address:
    """Parse ``HOST:PORT`` or ``[IPv6]:PORT``. Raises ValueError."""
    return Address(*split_address(text))


def parse_duration(text: str, most_days: int = 1) -> float:
    """Return a duration in seconds, which must be positive and at most ``most_days`` days. Raises ValueError."""
    seconds = parse_seconds(text)
    if not 0 < seconds <= most_days * DAY_S:
        raise ValueError(f"{text!r} must be more than zero and at most {f'{most_days}d' if most_days > 1 else '24h'}")
    return seconds
