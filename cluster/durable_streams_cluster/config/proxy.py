"""The durable proxy's validated, immutable configuration."""

import re
from dataclasses import dataclass
from typing import Self

from durable_streams_cluster.config.schema import PROXY, ValueType
from durable_streams_cluster.config.sources import Values
from durable_streams_cluster.config.value_types import SIZE, int_between, parse_duration, parse_url, split_list

MIN_SECRET_LENGTH = 16
"""Minimum secret length. Anyone who has a signed URL can attack the secret offline."""
MAX_REQUESTS = 10_000

_NAME = re.compile(r"[A-Za-z0-9][A-Za-z0-9._-]{0,62}")


def _parse_secrets(text: str) -> tuple[str, ...]:
    secrets = tuple(split_list(text))
    if any(len(secret) < MIN_SECRET_LENGTH or not re.fullmatch(r"[!-~]*", secret) for secret in secrets):
        raise ValueError(f"must be at least {MIN_SECRET_LENGTH} characters of ASCII, without spaces")
    return secrets


def parse_allow(text: str) -> tuple[str, ...]:
    """Parse comma-separated ``egress.allowlist`` patterns. Raises ValueError."""
    patterns = tuple(split_list(text))
    if patterns:
        from durable_streams_cluster.egress import allowlist  # Needs ada-url, which the base install lacks.

        allowlist.Allowlist(patterns)
    return patterns


def _parse_routes(text: str) -> tuple[tuple[str, str], ...]:
    routes: dict[str, str] = {}
    for item in split_list(text):
        from durable_streams_cluster.egress import allowlist  # Needs ada-url, which the base install lacks.

        name, _, url = item.partition("=")
        if not _NAME.fullmatch(name) or not url or (parsed := allowlist.parse_url(parse_url(url))) is None:
            raise ValueError(f"{item!r} is not NAME=http(s)://HOST[:PORT][/PATH]")
        if name in routes:
            raise ValueError(f"duplicate route {name!r}")
        routes[name] = parsed.href.rstrip("/")
    return tuple(routes.items())


_SECRETS = ValueType("SECRET,...", _parse_secrets, "list", is_secret=True)
_PATTERNS = ValueType("PATTERN,...", parse_allow, "list")
_ROUTES = ValueType("NAME=URL,...", _parse_routes, "list")
_TTL = ValueType("TIME", lambda text: int(parse_duration(text, max_days=30)) or 1, "duration")


@dataclass(frozen=True, slots=True)
class ProxyConfig:
    """The proxy's configuration. It must be identical on all nodes and gateways."""

    secrets: tuple[str, ...] = PROXY.setting(
        "proxy.secret",
        _SECRETS,
        "",
        "secrets that authenticate proxy clients; the first signs URLs; if unset, the proxy is disabled",
    )
    allow: tuple[str, ...] = PROXY.setting("proxy.allow", _PATTERNS, "", "allowed upstream URLs; * is a wildcard")
    routes: tuple[tuple[str, str], ...] = PROXY.setting("proxy.routes", _ROUTES, "", "upstream URL served at /x/NAME/")
    """Pairs of a route name and its upstream URL."""
    ttl_s: int = PROXY.setting("proxy.ttl", _TTL, "24h", "retention of a stored response, at most 30d")
    """Also the lifetime of the response's signed URL."""
    max_bytes: int = PROXY.setting("proxy.max-bytes", SIZE, "100MiB", "maximum stored size of a response")
    max_requests: int = PROXY.setting(
        "proxy.max-requests", int_between(1, MAX_REQUESTS), "1000", "maximum concurrent upstream requests"
    )

    def validate(self, values: Values) -> Self:
        """Check the settings against each other, and return the configuration. Raises ConfigError."""
        if (self.allow or self.routes) and not self.secrets:
            values.reject(
                "proxy.allow" if self.allow else "proxy.routes",
                "needs proxy.secret (DURABLE_STREAMS_PROXY_SECRET), which must be the same on every node; "
                "generate one with: openssl rand -hex 32",
            )
        return self
