"""A standalone gateway's validated, immutable configuration."""

import re
from collections.abc import Mapping
from dataclasses import dataclass

from durable_streams_cluster.common.limits import Limits
from durable_streams_cluster.config.node import (
    LogConfig,
    about_pages,
    limits_of,
    listeners,
    log_of,
    parse_origins,
    tls_of,
)
from durable_streams_cluster.config.proxy import ProxyConfig
from durable_streams_cluster.config.schema import GATEWAY_SETTINGS, Address, TlsFiles, parse_address
from durable_streams_cluster.config.sources import (
    Values,
    items,
    number,
    parse_switch,
    parse_url,
    resolve,
    unknown_environment,
)

MAX_WORKERS = 64


@dataclass(frozen=True, slots=True)
class GatewayConfig:
    """All a gateway is told. Made by :meth:`load` only, which checks every rule."""

    target: tuple[str, ...]
    """``HOST:PORT`` of nodes' listeners for clients."""
    token: str | None
    workers: int
    http: Address
    ops: Address
    public_url: str | None
    origins: frozenset[bytes] | None
    """Whose web pages may read answers; None: those of all."""
    auth_file: str | None
    """Says who may do what (``auth.policy``)."""
    tls: TlsFiles | None
    """Of its listeners; and what it shows to nodes that want a certificate."""
    target_ca: str | None
    """Who vouches for the nodes; None: TLS is not spoken with them."""
    traces: bool
    """Whether spans are made of requests (``telemetry.otel``)."""
    log: LogConfig
    limits: Limits
    proxy: ProxyConfig
    warnings: tuple[str, ...]
    """For the log: what was ignored."""

    @staticmethod
    def load(
        argv_values: Mapping[str, str], environ: Mapping[str, str], file_text: str | None, file_name: str = "--config"
    ) -> "GatewayConfig":
        """Resolve and check every setting; ``argv_values`` is keyed by setting. Raises ConfigError."""
        values = Values(resolve(GATEWAY_SETTINGS, argv_values, environ, file_text, file_name))
        http, ops = listeners(values, ("http", "ops"))
        workers = values.get("workers", number(1, MAX_WORKERS))
        if ops.port and ops.port + workers > 65536:
            values.refuse("ops", f"{workers} workers would take ports up to {ops.port + workers - 1}")
        if http.port and ops.port < http.port < ops.port + workers and http.host == ops.host:
            values.refuse("ops", f"{workers} workers take ports up to {ops.port + workers - 1}, and http is among them")
        return GatewayConfig(
            target=values.get("target", _parse_target),
            token=_token(values),
            workers=workers,
            http=http,
            ops=ops,
            public_url=values.get("public-url", parse_url),
            origins=values.get("cors-origins", parse_origins),
            auth_file=values.text("auth-file") or None,
            tls=tls_of(values, "tls.cert", "tls.key", "tls.client-ca"),
            target_ca=values.text("target-ca") or None,
            traces=values.get("traces", parse_switch),
            log=log_of(values),
            limits=limits_of(values),
            proxy=ProxyConfig.of(values),
            warnings=(*unknown_environment(environ), *about_pages(values)),
        )


def _parse_target(text: str) -> tuple[str, ...]:
    found = items(text)
    if not found:
        raise ValueError("names no node: write HOST:PORT of its --grpc listener")
    for each in found:
        if "://" in each:
            raise ValueError(f"{each!r} is a URL: a gateway speaks gRPC to nodes; write HOST:PORT of a --grpc listener")
        if not parse_address(each).port:
            raise ValueError(f"{each!r} has no port that can be dialed")
    return tuple(dict.fromkeys(found))


def _token(values: Values) -> str | None:
    """Without saying in an error what it is."""
    text = values.given["token"].text
    if not re.fullmatch(r"[!-~]*", text):
        values.refuse("token", "has characters that no token has: a line end perhaps, from a file")
    return text or None
