"""``durable-streams serve``."""

import asyncio
import errno
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import NoReturn

from durable_streams_client.cli.parser import CommandParser
from durable_streams_cluster.cli.child import child_command
from durable_streams_cluster.cli.process import (
    EXIT_FAULT,
    EXIT_OK,
    console_fields,
    reports_config_errors,
    serve,
    silence_grpc_core,
)
from durable_streams_cluster.cli.settings import EPILOG, add_settings, load_config
from durable_streams_cluster.cli.workers import WorkerPool, join_field
from durable_streams_cluster.common.errors import ConfigError, DataDirLocked
from durable_streams_cluster.config.host import shard_config
from durable_streams_cluster.config.node import Addresses, Config
from durable_streams_cluster.config.schema import LISTENERS, Address

_SERVE_EXAMPLES = """\
examples:
  durable-streams serve
  durable-streams serve --data-dir /var/lib/durable-streams --http 127.0.0.1:8080
  durable-streams serve --data-dir ./other --base-port 5000             # a second node, on ports 5000 to 5003
  durable-streams serve --in-memory --http 127.0.0.1:0
  durable-streams serve --http 0.0.0.0:4437 --allow-unauthenticated     # inside a container
  durable-streams serve --shards 4                                      # one process for each shard

With --shards N, N processes share the --http and --grpc ports, --memory-budget and the connection limits. Shard K also
listens on the ports of --peer and --ops plus 200*K, and for gRPC on its peer port plus 2.

"""


def configure_serve(parser: CommandParser) -> None:
    """Define ``serve``."""
    parser.define(_serve, "Run a node: store streams and serve them.", _SERVE_EXAMPLES + EPILOG)
    add_node_options(parser)


def add_node_options(parser: CommandParser) -> None:
    """Add the flags of a node."""
    # This is not a setting, because Kubernetes may inject a variable named DURABLE_STREAMS_BASE_PORT (``Setting.env``).
    parser.add_argument(
        "--base-port",
        type=int,
        metavar="PORT",
        help="listen on PORT (http), +1 (grpc), +2 (peer) and +3 (ops), except where a flag such as --http is given; "
        "available only as a flag",
    )
    add_settings(parser, Config)


def load_node_config(parser: CommandParser, argv: Sequence[str], environ: Mapping[str, str]) -> Config:
    """Build a node's configuration from the flags, the environment and the file. Raises ConfigError."""
    config, worker = load_config(Config, parser, argv, environ)
    if not config.is_supervisor:
        return config
    if worker is None:
        shard_config(config, 0, config.data_dir)  # Reports an error once, before any process starts.
        return config
    # Not at the top, because `config check` works in the base install.
    from durable_streams_cluster.storage.data_dir import shard_data_dir

    directory = shard_data_dir(Path(config.data_dir), worker, config.shards)
    return shard_config(config, worker, str(directory))


@reports_config_errors
def _serve(parser: CommandParser, argv: list[str], environ: Mapping[str, str]) -> int:
    config = load_node_config(parser, argv, environ)
    return _supervise_shards(config, argv) if config.is_supervisor else _serve_node(config)


def _serve_node(config: Config) -> int:
    silence_grpc_core()
    # Not at the top, because `config check` works in the base install. Not inside `serve`, which would report a
    # missing package as a fault instead of suggesting the extra.
    from durable_streams_cluster.server.node import run_node

    async def main(config: Config, stopping: asyncio.Event, on_ready: Callable[[str], None]) -> None:
        try:
            await run_node(config, stopping, lambda addresses: on_ready(ready_line(config, addresses)))
        except DataDirLocked as error:
            advice = "Next step: stop that process, or give this node its own --data-dir and --base-port"
            raise DataDirLocked(f"{error}. {advice}") from error
        except ConfigError as error:
            _raise_with_port_advice(error)

    return serve(
        config,
        main,
        has_store=not config.in_memory,
        relays_grpc=config.auth_file is not None,
        service_name="durable-streams",
        log_fields={"local_shard": config.shard} if config.shards > 1 else None,
        is_worker=config.listen.shared_grpc is not None,
    )


def _supervise_shards(config: Config, argv: Sequence[str]) -> int:
    from durable_streams_cluster.server.preflight import check_files  # See `_serve_node`.

    is_clean = True

    async def main(config: Config, stopping: asyncio.Event, on_ready: Callable[[str], None]) -> None:
        nonlocal is_clean
        check_files(config)  # Reports an error once, before any process starts.
        shared = {"http": config.listen.http, "grpc": config.listen.grpc}
        program = child_command("serve", *argv)
        try:
            workers = WorkerPool(
                shared, config.shards, program, config.limits.drain_timeout_s, role="shard", log_field="local_shard"
            )
        except ConfigError as error:
            _raise_with_port_advice(error)

        def announce(lines: Sequence[str]) -> None:
            fields = [f"{name}={address}" for name, address in workers.addresses.items()]
            fields += [f"{name}={join_field(lines, name)}" for name in ("peer", "ops")]
            fields += [f"shards={config.shards}", f"pids={','.join(map(str, workers.pids()))}"]
            on_ready(_format_ready_line(config, fields, workers.addresses["http"]))

        is_clean = await workers.run(stopping, announce)

    # The supervisor serves no connections, so the open-file limit need not cover them.
    config = replace(config, limits=replace(config.limits, max_connections=0))
    return serve(config, main, has_store=False) or (EXIT_OK if is_clean else EXIT_FAULT)


def _raise_with_port_advice(error: ConfigError) -> NoReturn:
    """Raise ``error`` again, with the next step if its cause is a port that is in use."""
    if getattr(error.__cause__, "errno", None) != errno.EADDRINUSE:
        raise error
    advice = "Next step: stop the process that uses it, or choose other ports with --base-port"
    raise ConfigError(f"{error}. {advice}") from error


def ready_line(config: Config, addresses: Addresses) -> str:
    """Return the line that announces readiness."""
    fields = [f"{name}={address}" for name in LISTENERS if (address := getattr(addresses, name)) is not None]
    return _format_ready_line(config, fields, addresses.http)


def _format_ready_line(config: Config, fields: Sequence[str], http: Address) -> str:
    # ``data=`` comes last because its value may contain spaces.
    data = ":memory:" if config.in_memory else config.data_dir
    return " ".join(["ready", *fields, *console_fields(config, http), f"node={config.node}", f"data={data}"])
