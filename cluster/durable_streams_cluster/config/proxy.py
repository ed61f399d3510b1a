"""The durable proxy's validated, immutable configuration."""

import re
from dataclasses import dataclass
from functools import partial

from durable_streams_cluster.config.schema import parse_duration
from durable_streams_cluster.config.sources import Values, int_between, parse_url, split_list
from durable_streams_common.parsing import parse_size

MIN_SECRET_LENGTH = 16
"""Minimum secret length. Anyone who has a signed URL can attack the secret offline."""
MAX_REQUESTS = 10_000

_NAME = re.compile(r"[A-Za-z0-9][A-Za-z0-9._-]{0,62}")


@dataclass(frozen=True, slots=True)
class ProxyConfig:
    """The proxy's configuration. Create it with :meth:`from_values`, which validates it."""

    secrets: tuple[str, ...] = ()
    """Secrets that authenticate proxy clients. The first one signs URLs. If there are none, the proxy is disabled."""
    allow: tuple[str, ...] = ()
    """Upstream URLs that clients may request, as ``egress.allowlist`` patterns."""
    routes: tuple[tuple[str, str], ...] = ()
    """Pairs of a route name (served under ``/x/``) and its upstream URL."""
    ttl_s: int = 86_400
    """Lifetime of a stored response and of its signed URL."""
    max_bytes: int = 100 * 1024 * 1024
    """Maximum stored size of one response."""
    max_requests: int = 1000
    """Maximum number of concurrent upstream requests."""

    @staticmethod
    def from_values(values: Values) -> "ProxyConfig":
        """Parse the ``proxy.*`` settings. Raises ConfigError."""
        secrets = tuple(split_list(values.raw_values["proxy.secret"].text))
        for secret in secrets:  # The error message must not include the secret.
            if not re.fullmatch(r"[!-~]*", secret) or len(secret) < MIN_SECRET_LENGTH:
                values.reject(
                    "proxy.secret", f"must be at least {MIN_SECRET_LENGTH} characters of ASCII, without spaces"
                )
        allow, routes = values.get("proxy.allow", parse_allow), values.get("proxy.routes", _parse_routes)
        if (allow or routes) and not secrets:
            values.reject(
                "proxy.allow" if allow else "proxy.routes",
                "needs proxy.secret (DURABLE_STREAMS_PROXY_SECRET), which must be the same on every node; "
                "generate one with: openssl rand -hex 32",
            )
        return ProxyConfig(
            secrets,
            allow,
            routes,
            int(values.get("proxy.ttl", partial(parse_duration, max_days=30))) or 1,
            values.get("proxy.max-bytes", parse_size),
            values.get("proxy.max-requests", int_between(1, MAX_REQUESTS)),
        )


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
        if not _NAME.fullmatch(name) or parse_url(url) is None or (parsed := allowlist.parse_url(url)) is None:
            raise ValueError(f"{item!r} is not NAME=http(s)://HOST[:PORT][/PATH]")
        if name in routes:
            raise ValueError(f"duplicate route {name!r}")
        routes[name] = parsed.href.rstrip("/")
    return tuple(routes.items())
