"""A standalone gateway's validated, immutable configuration."""

import re
from dataclasses import dataclass
from typing import Self

from durable_streams_cluster.common.limits import Limits
from durable_streams_cluster.config.limits import LimitSettings
from durable_streams_cluster.config.schema import GATEWAY, LIMITS, LISTEN, Address, ValueType, parse_address, section
from durable_streams_cluster.config.server import HTTP_HELP, OPS_HELP, ServerConfig
from durable_streams_cluster.config.value_types import ADDRESS, FILE, SIZE, int_between, optional, split_list

MAX_WORKERS = 64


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


def _parse_token(text: str) -> str | None:
    if not re.fullmatch(r"[!-~]*", text):
        raise ValueError("must be printable ASCII without spaces; check for a trailing newline")
    return text or None


_TARGETS = ValueType("HOST:GRPC,...", _parse_target, "list")
_TOKEN = ValueType("TOKEN", _parse_token, is_secret=True)
_OPTIONAL_ADDRESS = optional(ADDRESS.metavar, ADDRESS.parse)


@dataclass(frozen=True, slots=True)
class _GatewayLimitSettings(LimitSettings):
    memory_budget: int = LIMITS.flag(
        "memory-budget",
        SIZE,
        "256MiB",
        "memory that is divided among the caches and requests; `config check` prints what the process needs in total",
    )


@dataclass(frozen=True, slots=True, kw_only=True)
class GatewayConfig(ServerConfig):
    """A gateway's configuration. A setting that a node also has means the same on both."""

    target: tuple[str, ...] = GATEWAY.flag(
        "target", _TARGETS, "127.0.0.1:4438", "--grpc addresses of nodes; one is enough, but list several for failover"
    )
    token: str | None = GATEWAY.setting(
        "token", _TOKEN, "", "token sent to the nodes; if unset, one is signed with the auth-file's key"
    )
    target_ca: str | None = GATEWAY.setting(
        "target-ca", FILE, "", "CA for verifying the nodes at --target; enables TLS to them"
    )
    workers: int = GATEWAY.flag(
        "workers",
        int_between(1, MAX_WORKERS),
        "1",
        "number of processes sharing --http and --grpc; they use consecutive ports from --ops",
    )
    http: Address = LISTEN.flag("http", ADDRESS, "127.0.0.1:4537", HTTP_HELP)
    grpc: Address | None = LISTEN.flag(
        "grpc", _OPTIONAL_ADDRESS, "", "listen address for the SDK, such as 127.0.0.1:4538; off if unset"
    )
    ops: Address = LISTEN.flag("ops", ADDRESS, "127.0.0.1:4540", OPS_HELP)
    limits: Limits = section(_GatewayLimitSettings, LimitSettings.to_limits)

    @property
    def client_listeners(self) -> dict[str, Address]:
        """The listen addresses that the workers share, by key."""
        return {"http": self.http} if self.grpc is None else {"http": self.http, "grpc": self.grpc}

    def _validate(self) -> Self:
        config = self._validate_listeners(self.client_listeners | {"ops": self.ops})
        last_port = self.ops.port + self.workers - 1
        ports_needed = f"{self.workers} workers need ports up to {last_port}"
        if self.ops.port and last_port > 65535:
            self.values.reject("ops", f"{ports_needed}; the maximum is 65535")
        for key, address in self.client_listeners.items():
            if self.ops.port < address.port <= last_port and address.host == self.ops.host:
                self.values.reject("ops", f"{ports_needed}, which overlaps {key}")
        if self.grpc is not None and str(self.grpc) in self.target:
            self.values.reject("grpc", f"{self.grpc} is also a target; choose an address that no node uses")
        return config
