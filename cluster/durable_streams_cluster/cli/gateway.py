"""``durable-streams gateway``: serve HTTP and gRPC in front of a remote cluster, with one or more worker processes."""

import argparse
import asyncio
import os
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace

from durable_streams_client.cli.parser import CommandParser
from durable_streams_cluster.cli.child import child_command
from durable_streams_cluster.cli.process import reports_config_errors, serve
from durable_streams_cluster.cli.serve import EPILOG, add_settings, console_fields, load, parse_strictly
from durable_streams_cluster.cli.workers import WorkerPool, join_field
from durable_streams_cluster.common.limits import Limits
from durable_streams_cluster.config.gateway import GatewayConfig
from durable_streams_cluster.config.schema import GATEWAY_SETTINGS, Address

_DESCRIPTION = """\
Run a gateway, which serves the Durable Streams protocol over HTTP in front of a remote cluster.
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
_BY_KEY = {setting.key: setting for setting in GATEWAY_SETTINGS}


def configure(parser: CommandParser) -> None:
    """Define ``gateway``."""
    parser.define(_run, _DESCRIPTION, _EXAMPLES + EPILOG)
    add_settings(parser, GATEWAY_SETTINGS)
    parser.add_argument("--worker", type=int, help=argparse.SUPPRESS)  # Set by the supervising gateway process.


@reports_config_errors
def _run(parser: CommandParser, argv: list[str], environ: Mapping[str, str]) -> int:
    options = parse_strictly(parser, argv, _BY_KEY)
    config = load(options, environ, _BY_KEY, GatewayConfig.load)
    # gRPC's C core logs to standard error, ignoring the log format. This must be set before gRPC is imported.
    os.environ.setdefault("GRPC_VERBOSITY", "ERROR")
    if options.worker is None and config.workers > 1:
        return _supervise(config, argv)
    return _serve(config, options.worker)


def _serve(config: GatewayConfig, worker: int | None) -> int:
    # Not at the top, because `--help` and configuration errors work in the base install.
    from durable_streams_cluster.server.gateway import run_gateway

    if worker is not None and config.ops.port:
        config = replace(config, ops=Address(config.ops.host, config.ops.port + worker))

    async def main(limits: Limits, stopping: asyncio.Event, on_ready: Callable[[str], None]) -> None:
        await run_gateway(
            replace(config, limits=limits),
            stopping,
            lambda addresses: on_ready(_ready_line(config, addresses.http, addresses.grpc, f"ops={addresses.ops}")),
            reuse_port=worker is not None,
        )

    service = "durable-streams-gateway" if config.traces else ""
    return serve(
        config.log,
        config.warnings,
        config.limits,
        main,
        has_store=False,
        relays_grpc=config.grpc is not None and config.auth_file is not None,
        service_name=service,
    )


def _supervise(config: GatewayConfig, argv: Sequence[str]) -> int:
    async def main(_: Limits, stopping: asyncio.Event, on_ready: Callable[[str], None]) -> None:
        shared = {"http": config.http} if config.grpc is None else {"http": config.http, "grpc": config.grpc}
        workers = WorkerPool(shared, config.workers, child_command("gateway", *argv), config.limits.drain_timeout_s)
        try:
            lines = await workers.start(stopping)
            if not stopping.is_set():
                ops = join_field(lines, "ops")
                pids = ",".join(map(str, workers.pids()))
                bound = workers.addresses
                on_ready(_ready_line(config, bound["http"], bound.get("grpc"), f"ops={ops}", f"pids={pids}"))
            await stopping.wait()
        finally:
            await workers.stop()

    return serve(config.log, config.warnings, config.limits, main, has_store=False)


def _ready_line(config: GatewayConfig, http: Address, grpc: Address | None, *fields: str) -> str:
    listeners = [f"http={http}"] if grpc is None else [f"http={http}", f"grpc={grpc}"]
    return " ".join(["ready", *listeners, *fields, *console_fields(config, http)])
