"""``durable-streams gateway``: serve HTTP and gRPC in front of remote nodes, with one or more worker processes."""

import argparse
import asyncio
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace

from durable_streams_client.cli.parser import CommandParser
from durable_streams_cluster.cli.child import child_command
from durable_streams_cluster.cli.process import console_fields, reports_config_errors, serve, silence_grpc_core
from durable_streams_cluster.cli.settings import EPILOG, add_settings, load_config
from durable_streams_cluster.cli.workers import WorkerPool, join_field
from durable_streams_cluster.config.gateway import GatewayConfig
from durable_streams_cluster.config.node import Addresses
from durable_streams_cluster.config.schema import Address

_DESCRIPTION = """\
Run a gateway, which serves the Durable Streams protocol over HTTP in front of remote nodes.
With --grpc, it also serves SDK clients that cannot reach the nodes.

A gateway is stateless, so you can run any number of them behind a load balancer. It follows each stream from the
cluster once, however many clients read it. Live reads survive membership and leadership changes.
"""
_EXAMPLES = """\
examples:
  durable-streams gateway --target 10.0.0.1:4438,10.0.0.2:4438,10.0.0.3:4438
  durable-streams gateway --target db:4438 --http 0.0.0.0:4537 --workers 4 --allow-unauthenticated
  durable-streams gateway --target db:4438 --grpc 127.0.0.1:4538

With --workers N, N processes share the --http and --grpc ports. Each has its own ops listener, on consecutive ports
that start at --ops.

"""


def configure(parser: CommandParser) -> None:
    """Define ``gateway``."""
    parser.define(_run, _DESCRIPTION, _EXAMPLES + EPILOG)
    add_settings(parser, GatewayConfig)
    parser.add_argument("--deployment", default="", help=argparse.SUPPRESS)  # Set by the supervising process.


@reports_config_errors
def _run(parser: CommandParser, argv: list[str], environ: Mapping[str, str]) -> int:
    config, worker = load_config(GatewayConfig, parser, argv, environ)
    if worker is None and config.workers > 1:
        return _supervise(config, argv)
    return _serve(config, worker, parser.parse_args(argv).deployment)


def _serve(config: GatewayConfig, worker: int | None, pinned_deployment: str) -> int:
    silence_grpc_core()
    # Not at the top, because `--help` and configuration errors work in the base install.
    from durable_streams_cluster.server.gateway import run_gateway

    if worker is not None and config.ops.port:
        config = replace(config, ops=Address(config.ops.host, config.ops.port + worker))

    async def main(config: GatewayConfig, stopping: asyncio.Event, on_ready: Callable[[str], None]) -> None:
        def announce(addresses: Addresses, deployment: str) -> None:
            fields = [f"ops={addresses.ops}"]
            if worker is not None:
                fields.append(f"deployment={deployment}")
            on_ready(_ready_line(config, addresses.http, addresses.grpc, *fields))

        await run_gateway(config, stopping, announce, reuse_port=worker is not None, deployment=pinned_deployment)

    relays_grpc = config.grpc is not None and config.auth_file is not None
    return serve(
        config,
        main,
        has_store=False,
        relays_grpc=relays_grpc,
        service_name="durable-streams-gateway",
        is_worker=worker is not None,
    )


def _supervise(config: GatewayConfig, argv: Sequence[str]) -> int:
    async def main(config: GatewayConfig, stopping: asyncio.Event, on_ready: Callable[[str], None]) -> None:
        program = child_command("gateway", *argv)
        workers = WorkerPool(
            config.client_listeners,
            config.workers,
            program,
            config.limits.drain_timeout_s,
            inherited_field="deployment",
        )

        def announce(lines: Sequence[str]) -> None:
            fields = f"ops={join_field(lines, 'ops')}", f"pids={','.join(map(str, workers.pids()))}"
            on_ready(_ready_line(config, workers.addresses["http"], workers.addresses.get("grpc"), *fields))

        await workers.run(stopping, announce)

    return serve(config, main, has_store=False)


def _ready_line(config: GatewayConfig, http: Address, grpc: Address | None, *fields: str) -> str:
    listeners = [f"http={http}"] if grpc is None else [f"http={http}", f"grpc={grpc}"]
    return " ".join(["ready", *listeners, *fields, *console_fields(config, http)])
