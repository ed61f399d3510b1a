"""The durable proxy's validated, immutable configuration."""

import re
from dataclasses import dataclass
from functools import partial

from durable_streams_client._internal.parsing import parse_size
from durable_streams_cluster.config.schema import parse_duration
from durable_streams_cluster.config.sources import Values, items, number, parse_url

MIN_SECRET = 16
"""Characters. Whoever has a URL can try secrets against its signature at home."""
MOST_REQUESTS = 10_000

_NAME = re.compile(r"[A-Za-z0-9][A-Za-z0-9._-]{0,62}")


@dataclass(frozen=True, slots=True)
class ProxyConfig:
    """All that the proxy is told. Made by :meth:`of`, which checks every rule."""

    secrets: tuple[str, ...] = ()
    """Who has one may ask; the first signs URLs. None: there is no proxy."""
    allow: tuple[str, ...] = ()
    """Patterns of ``egress.allowlist``: whom a client may name."""
    routes: tuple[tuple[str, str], ...] = ()
    """Below ``/x/``: a name, and the URL that it stands for."""
    ttl_s: int = 86_400
    """How long a response is kept, and a URL of it holds."""
    max_bytes: int = 100 * 1024 * 1024
    """Of one response."""
    max_requests: int = 1000
    """Under way at a time."""

    @staticmethod
    def of(values: Values) -> "ProxyConfig":
        """Read what was given. Raises ConfigError."""
        secrets = tuple(items(values.given["proxy.secret"].text))
        for each in secrets:  # Without saying in an error what it is.
            if not re.fullmatch(r"[!-~]*", each) or len(each) < MIN_SECRET:
                values.refuse("proxy.secret", f"a secret has {MIN_SECRET} characters or more, ASCII and no spaces")
        allow, routes = values.get("proxy.allow", parse_allow), values.get("proxy.routes", _parse_routes)
        if (allow or routes) and not secrets:
            values.refuse(
                "proxy.allow" if allow else "proxy.routes",
                "needs proxy.secret (DURABLE_STREAMS_PROXY_SECRET), the same on every node: openssl rand -hex 32",
            )
        return ProxyConfig(
            secrets,
            allow,
            routes,
            int(values.get("proxy.ttl", partial(parse_duration, most_days=30))) or 1,
            values.get("proxy.max-bytes", parse_size),
            values.get("proxy.max-requests", number(1, MOST_REQUESTS)),
        )


def parse_allow(text: str) -> tuple[str, ...]:
    """Patterns of ``egress.allowlist``. Raises ValueError."""
    patterns = tuple(items(text))
    if patterns:
        from durable_streams_cluster.egress import allowlist  # Needs ada-url, which the base install lacks.

        allowlist.Allowed(patterns)
    return patterns


def _parse_routes(text: str) -> tuple[tuple[str, str], ...]:
    found: dict[str, str] = {}
    for item in items(text):
        from durable_streams_cluster.egress import allowlist  # Needs ada-url, which the base install lacks.

        name, _, url = item.partition("=")
        if not _NAME.fullmatch(name) or parse_url(url) is None or (parsed := allowlist.parse(url)) is None:
            raise ValueError(f"{item!r} is not NAME=http(s)://HOST[:PORT][/PATH]")
        if name in found:
            raise ValueError(f"{name!r} is there twice")
        found[name] = parsed.href.rstrip("/")
    return tuple(found.items())
