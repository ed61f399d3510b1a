"""The settings and checks that nodes and gateways share."""

import re
from abc import ABC, abstractmethod
from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from typing import Self
from urllib.parse import urlsplit

from durable_streams_cluster.common.limits import Limits
from durable_streams_cluster.config.proxy import ProxyConfig
from durable_streams_cluster.config.schema import (
    GENERAL,
    LISTEN,
    Address,
    Setting,
    TlsFiles,
    ValueType,
    list_settings,
    section,
)
from durable_streams_cluster.config.sources import Values, resolve
from durable_streams_cluster.config.tls import TlsSettings
from durable_streams_cluster.config.value_types import FILE, SWITCH, one_of, optional, parse_url, split_list

HTTP_HELP = "listen address for the Durable Streams HTTP API"
OPS_HELP = "listen address for /livez, /readyz and /metrics"


def parse_origins(text: str) -> frozenset[bytes] | None:
    """Parse comma-separated ``SCHEME://HOST[:PORT]`` origins. Return None for ``*`` or ``auto``. Raises ValueError."""
    origins = split_list(text)
    if origins in (["*"], ["auto"]):
        return None
    for origin in origins:
        if not re.fullmatch(r"[a-z][a-z0-9+.-]*://[a-z0-9.:\[\]_-]+", origin):
            raise ValueError(
                f"{origin!r} is not an origin; use the form https://app.example.com (no path), or * for all"
            )
    # Browsers omit the default port from the Origin header.
    return frozenset(re.sub(r"^(http://.+):80$|^(https://.+):443$", r"\1\2", origin).encode() for origin in origins)


_LOG_FORMAT = one_of("text|json", "text", "json")
_LOG_LEVEL = one_of("LEVEL", "debug", "info", "warning", "error")


@dataclass(frozen=True, slots=True)
class LogConfig:
    """The log format and level."""

    format: str = GENERAL.setting("log.format", _LOG_FORMAT, "text", "plain text, or one JSON object per line")
    level: str = GENERAL.setting("log.level", _LOG_LEVEL, "info", "debug, info, warning or error")


@dataclass(frozen=True, slots=True, kw_only=True)
class ServerConfig(ABC):
    """The validated, immutable configuration of a node or a gateway. Create it with :meth:`load`."""

    public_url: str | None = LISTEN.flag(
        "public-url",
        optional("URL", parse_url),
        "",
        "external base URL, if it differs from --http (e.g. behind a reverse proxy)",
    )
    origins: frozenset[bytes] | None = LISTEN.setting(
        "cors-origins",
        ValueType("URL,...", parse_origins, "list"),
        "auto",
        "allowed CORS origins, such as https://app.example.com, which may send credentials; * allows all, without "
        "them; auto allows all with an auth file, and otherwise only local pages",
    )
    """None if the responses allow all origins. The application may still reject a page; see ``lists_any_origin``."""
    always_checks_host: bool = LISTEN.setting(
        "check-host",
        SWITCH,
        "false",
        "on non-loopback listeners, reject unknown host names from all clients, not only from browsers; ignored with "
        "TLS or an auth file",
    )
    cache_all_pages: bool = LISTEN.setting(
        "cache-all-pages",
        SWITCH,
        "false",
        "send the protocol's recommended Cache-Control with every page of data; reads may then be minutes old",
    )
    has_console: bool = LISTEN.setting("console", SWITCH, "true", "serve the web console at /console/")
    auth_file: str | None = LISTEN.flag(
        "auth-file", FILE, "", "access policy (docs/operations/auth-file.md); if unset, access is unrestricted"
    )
    allow_unauthenticated: bool = LISTEN.flag(
        "allow-unauthenticated",
        SWITCH,
        "false",
        "allow non-loopback listeners without authentication; anyone who can connect may read and write",
    )
    traces: bool = GENERAL.setting(
        "traces",
        SWITCH,
        "false",
        "export OpenTelemetry traces; configure with OTEL_EXPORTER_OTLP_ENDPOINT and related variables",
    )
    log: LogConfig = section(LogConfig)
    tls: TlsFiles | None = section(TlsSettings, TlsSettings.to_files)
    """A gateway also presents the certificate to nodes that require one."""
    proxy: ProxyConfig = section(ProxyConfig, ProxyConfig.validate)
    limits: Limits
    """Each subclass declares its own section."""
    values: Values = field(compare=False, repr=False)
    """The text and the source of each value."""
    warnings: tuple[str, ...] = ()
    """Non-fatal configuration problems, to be logged at startup."""

    @classmethod
    def settings(cls) -> dict[str, Setting]:
        """Return the definitions of all settings, by key."""
        return list_settings(cls)

    @classmethod
    def load(
        cls,
        argv_values: Mapping[str, str],
        environ: Mapping[str, str],
        file_text: str | None,
        file_name: str = "--config",
    ) -> Self:
        """Resolve and validate all settings. See ``sources.resolve`` for the arguments. Raises ConfigError."""
        return cls.from_values(resolve(cls.settings(), argv_values, environ, file_text, file_name))

    @classmethod
    def from_values(cls, values: Values) -> Self:
        """Parse the settings and check them against each other. Raises ConfigError."""
        return values.build(cls, values=values)._validate()

    @property
    def lists_any_origin(self) -> bool:
        """Whether ``cors-origins`` is ``*``, which opens the streams to every website even without authentication."""
        return split_list(self.values.text("cors-origins")) == ["*"]

    @property
    def allowed_hosts(self) -> frozenset[bytes] | None:
        """The public DNS names that the HTTP listeners accept in ``Host``, or None if they accept all.

        The check prevents DNS rebinding, which fails anyway against TLS or an auth file.
        """
        if self.auth_file is not None or self.tls is not None:
            return None
        return frozenset(name.lower().encode() for name in self._configured_host_names())

    def always_checks_host_on(self, listener: Address) -> bool:
        """Return whether ``allowed_hosts`` applies to all clients of a listener, or only to browsers over plain HTTP.

        Backends on other machines may know this server by any name. For example, the Kubernetes name ``streams.dev``
        is also a name in the public DNS.
        """
        return listener.is_loopback or self.always_checks_host

    def _configured_host_names(self) -> list[str]:
        # A development server that proxies requests for its pages passes its own name on.
        names = [origin.decode().partition("://")[2].partition(":")[0] for origin in self.origins or ()]
        public_name = urlsplit(self.public_url or "").hostname
        return names if public_name is None else [*names, public_name]

    @abstractmethod
    def _validate(self) -> Self:
        """Check the settings against each other, and return the configuration with its derived values."""

    def _validate_listeners(self, listeners: Mapping[str, Address], *, has_peer_tls: bool = False) -> Self:
        """Check that the listen addresses are distinct, and loopback-only unless callers are authenticated.

        ``allow-unauthenticated`` lifts the second rule.

        Returns:
            The configuration, with a warning if a non-loopback HTTP listener allows every CORS origin.
        """
        has_client_auth = self.auth_file is not None or (self.tls is not None and self.tls.ca is not None)
        seen: dict[Address, str] = {}
        for key, address in listeners.items():
            if address.port and address in seen:
                self.values.reject(key, f"{address} is already used by {seen[address]}")
            seen[address] = key
            is_authenticated = has_peer_tls if key == "peer" else has_client_auth
            if not (address.is_loopback or is_authenticated or self.allow_unauthenticated):
                fix = "enable peer TLS (tls.peer-ca)" if key == "peer" else "enable authentication (--auth-file)"
                self.values.reject(
                    key,
                    f"{address} can be reached by other machines without authentication; listen on 127.0.0.1, "
                    f"{fix}, or pass --allow-unauthenticated",
                )
        allows_any_website = self.lists_any_origin or (self.origins is None and self.auth_file is not None)
        if (http := listeners["http"]).is_loopback or not allows_any_website:
            return self
        problem = f"cors-origins: {http} accepts requests from any website"
        return replace(self, warnings=(f"{problem}; list your origins, e.g. https://app.example.com",))
