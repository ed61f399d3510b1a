"""A standalone gateway's validated, immutable configuration."""

import re
from collections.abc import Mapping
from dataclasses import dataclass

from durable_streams_cluster.common.limits import Limits
from durable_streams_cluster.config.node import (
    LogConfig,
    cors_warnings,
    parse_limits,
    parse_listeners,
    parse_log_config,
    parse_origins,
    parse_tls,
)
from durable_streams_cluster.config.proxy import ProxyConfig
from durable_streams_cluster.config.schema import GATEWAY_SETTINGS, Address, TlsFiles, parse_address
from durable_streams_cluster.config.sources import (
    Values,
    int_between,
    parse_switch,
    parse_url,
    resolve,
    split_list,
    unknown_env_warnings,
)

MAX_WORKERS = 64


@dataclass(frozen=True, slots=True)
class GatewayConfig:
    """A gateway's configuration. Create it with :meth:`load`, which validates it."""

    target: tuple[str, ...]
    """``HOST:PORT`` of the nodes' client gRPC listeners."""
    token: str | None
    workers: int
    http: Address
    grpc: Address | None
    """None if the gateway does not serve gRPC."""
    ops: Address
    public_url: str | None
    origins: frozenset[bytes] | None
    """Allowed CORS origins. None allows all."""
    has_console: bool
    cache_all_pages: bool
    """Whether HTTP caches may reuse pages that can be stale (``http_api.caching``)."""
    auth_file: str | None
    """Path of the authorization policy (``auth.policy``)."""
    tls: TlsFiles | None
    """TLS files of the gateway's listeners. The certificate is also presented to nodes that require one."""
    target_ca: str | None
    """CA file for verifying the nodes. None means plaintext connections to them."""
    traces: bool
    """Whether requests are traced (``telemetry.otel``)."""
    log: LogConfig
    limits: Limits
    proxy: ProxyConfig
    warnings: tuple[str, ...]
    """Non-fatal configuration problems, to be logged at startup."""

    @staticmethod
    def load(
        argv_values: Mapping[str, str], environ: Mapping[str, str], file_text: str | None, file_name: str = "--config"
    ) -> "GatewayConfig":
        """Resolve and validate all settings. ``argv_values`` is keyed by setting name. Raises ConfigError."""
        values = Values(resolve(GATEWAY_SETTINGS, argv_values, environ, file_text, file_name))
        keys = ("http", "grpc", "ops") if values.text("grpc") else ("http", "ops")
        listeners = dict(zip(keys, parse_listeners(values, keys), strict=True))
        ops = listeners.pop("ops")
        workers = values.get("workers", int_between(1, MAX_WORKERS))
        if ops.port and ops.port + workers > 65536:
            values.reject("ops", f"{workers} workers need ports up to {ops.port + workers - 1}; the maximum is 65535")
        for key, address in listeners.items():
            if ops.port < address.port < ops.port + workers and address.host == ops.host:
                last_port = ops.port + workers - 1
                values.reject("ops", f"{workers} workers need ports up to {last_port}, which overlaps {key}")
        target = values.get("target", _parse_target)
        if (grpc := listeners.get("grpc")) is not None and str(grpc) in target:
            values.reject("grpc", f"{grpc} is also a target; choose an address that no node uses")
        return GatewayConfig(
            target=target,
            token=_parse_token(values),
            workers=workers,
            http=listeners["http"],
            grpc=grpc,
            ops=ops,
            public_url=values.get("public-url", parse_url),
            origins=values.get("cors-origins", parse_origins),
            has_console=values.get("console", parse_switch),
            cache_all_pages=values.get("cache-all-pages", parse_switch),
            auth_file=values.text("auth-file") or None,
            tls=parse_tls(values, "tls.cert", "tls.key", "tls.client-ca"),
            target_ca=values.text("target-ca") or None,
            traces=values.get("traces", parse_switch),
            log=parse_log_config(values),
            limits=parse_limits(values),
            proxy=ProxyConfig.from_values(values),
            warnings=(*unknown_env_warnings(environ), *cors_warnings(values)),
        )


def _parse_target(text: str) -> tuple[str, ...]:
    targets = split_list(text)
    if not targets:
        raise ValueError("must not be empty; use the HOST:PORT of a node's --grpc listener")
    for target in targets:
        if "://" in target:
            raise ValueError(
                f"{target!r} is a URL, but gateways use gRPC; use the HOST:PORT of a node's --grpc listener"
            )
        if not parse_address(target).port:
            raise ValueError(f"{target!r} must have a non-zero port")
    return tuple(dict.fromkeys(targets))


def _parse_token(values: Values) -> str | None:
    """Return the validated token. Error messages never include it."""
    text = values.raw_values["token"].text
    if not re.fullmatch(r"[!-~]*", text):
        values.reject("token", "must be printable ASCII without spaces; check for a trailing newline")
    return text or None
