"""``durable-streams serve`` and ``config check``, and the setting flags that they share with ``gateway``."""

import argparse
import asyncio
import errno
import os
import sys
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import NoReturn, TypeVar

from durable_streams_client.cli.parser import CommandParser
from durable_streams_cluster.cli.child import child_command
from durable_streams_cluster.cli.process import EXIT_FAULT, EXIT_OK, report, reports_config_errors, serve
from durable_streams_cluster.cli.workers import WorkerPool, join_field
from durable_streams_cluster.common.errors import ConfigError, DataDirLocked
from durable_streams_cluster.common.limits import Limits
from durable_streams_cluster.config.gateway import GatewayConfig
from durable_streams_cluster.config.host import shard_config
from durable_streams_cluster.config.node import Addresses, Config
from durable_streams_cluster.config.schema import (
    BY_KEY,
    ENV_PREFIX,
    LISTENERS,
    SETTINGS,
    Address,
    Setting,
    reject_unknown_key,
)

EPILOG = """\
Each setting can also be given as an environment variable (DURABLE_STREAMS_DATA_DIR=/data) or in the TOML file
(data-dir = "/data"). A flag overrides the environment, which overrides the file.

Many settings have no flag; durable-streams config check lists all node settings. For example:
  log.format, log.level  text or json; debug, info, warning or error (DURABLE_STREAMS_LOG_FORMAT=json)
  drain-timeout          how long in-flight requests may take to finish after SIGTERM (default 10s)
  console                false switches off the web console at /console/
  traces                 true exports OpenTelemetry traces
  proxy.*                the durable proxy (docs/guides/proxy.md)

Times: 500ms, 30s, 2m. Sizes: 16MiB, 1GB, or plain bytes. Port 0 selects a free port, which the ready line reports.

exit codes: 0 clean shutdown, 1 failure, 2 usage or configuration error, or a locked data directory
"""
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
_CHECK_EXAMPLES = """\
examples:
  durable-streams config check --config node.toml
  durable-streams config check --http 0.0.0.0:4437 --allow-unauthenticated > node.toml

"""


ConfigT = TypeVar("ConfigT")


def configure_serve(parser: CommandParser) -> None:
    """Define ``serve``."""
    parser.define(_serve, "Run a node: store streams and serve them.", _SERVE_EXAMPLES + EPILOG)
    _add_node_options(parser)


def configure_check(parser: CommandParser) -> None:
    """Define ``config check``."""
    description = "Print the effective configuration as TOML, with the source of each value."
    parser.define(_check, description, _CHECK_EXAMPLES + EPILOG)
    _add_node_options(parser)


def _add_node_options(parser: CommandParser) -> None:
    # This is not a setting, because Kubernetes may inject a variable named DURABLE_STREAMS_BASE_PORT (``Setting.env``).
    parser.add_argument(
        "--base-port",
        type=int,
        metavar="PORT",
        help="listen on PORT (http), +1 (grpc), +2 (peer) and +3 (ops), except where a flag such as --http is given; "
        "available only as a flag",
    )
    add_settings(parser, SETTINGS)
    parser.add_argument("--worker", type=int, help=argparse.SUPPRESS)  # The shard; set by the supervising process.


def load_node_config(parser: CommandParser, argv: Sequence[str], environ: Mapping[str, str]) -> Config:
    """Build a node's configuration from the flags, the environment and the file. Raises ConfigError."""
    options = parse_strictly(parser, argv, BY_KEY)
    config = load(options, environ, BY_KEY, partial(Config.load, base_port=options.base_port))
    if not config.is_supervisor:
        return config
    if options.worker is None:
        shard_config(config, 0, config.data_dir)  # Reports an error once, before any process starts.
        return config
    # Not at the top, because `config check` works in the base install.
    from durable_streams_cluster.storage.data_dir import shard_directory

    directory = shard_directory(Path(config.data_dir), options.worker, config.shards)
    return shard_config(config, options.worker, str(directory))


@reports_config_errors
def _check(parser: CommandParser, argv: list[str], environ: Mapping[str, str]) -> int:
    config = load_node_config(parser, argv, environ)
    for warning in config.warnings:
        report(warning, EXIT_OK)
    sys.stdout.write(config.to_toml())
    return EXIT_OK


@reports_config_errors
def _serve(parser: CommandParser, argv: list[str], environ: Mapping[str, str]) -> int:
    config = load_node_config(parser, argv, environ)
    return _supervise_shards(config, argv) if config.is_supervisor else _serve_node(config)


def _serve_node(config: Config) -> int:
    # gRPC's C core logs to standard error, ignoring the log format. This must be set before gRPC is imported.
    os.environ.setdefault("GRPC_VERBOSITY", "ERROR")
    # Not at the top, because `config check` works in the base install. Not inside `serve`, which would report a
    # missing package as a fault instead of suggesting the extra.
    from durable_streams_cluster.server.node import run_node

    async def main(limits: Limits, stopping: asyncio.Event, on_ready: Callable[[str], None]) -> None:
        effective_config = replace(config, limits=limits)
        try:
            await run_node(effective_config, stopping, lambda addresses: on_ready(ready_line(config, addresses)))
        except DataDirLocked as error:
            advice = "Next step: stop that process, or give this node its own --data-dir and --base-port"
            raise DataDirLocked(f"{error}. {advice}") from error
        except ConfigError as error:
            _raise_with_port_advice(error)

    service = "durable-streams" if config.traces else ""
    return serve(
        config.log,
        config.warnings,
        config.limits,
        main,
        has_store=not config.in_memory,
        relays_grpc=config.auth_file is not None,
        service_name=service,
        log_fields={"local_shard": config.shard} if config.shards > 1 else None,
    )


def _supervise_shards(config: Config, argv: Sequence[str]) -> int:
    from durable_streams_cluster.storage.data_dir import check_shard_count  # See `load_node_config`.

    check_shard_count(Path(config.data_dir), config.shards)
    is_clean = True

    async def main(_: Limits, stopping: asyncio.Event, on_ready: Callable[[str], None]) -> None:
        nonlocal is_clean
        shared = {"http": config.listen.http, "grpc": config.listen.grpc}
        program = child_command("serve", *argv)
        try:
            workers = WorkerPool(
                shared, config.shards, program, config.limits.drain_timeout_s, role="shard", log_field="local_shard"
            )
        except ConfigError as error:
            _raise_with_port_advice(error)
        try:
            lines = await workers.start(stopping)
            if not stopping.is_set():
                fields = [f"{name}={address}" for name, address in workers.addresses.items()]
                fields += [f"{name}={join_field(lines, name)}" for name in ("peer", "ops")]
                fields += [f"shards={config.shards}", f"pids={','.join(map(str, workers.pids()))}"]
                on_ready(_format_ready_line(config, fields, workers.addresses["http"]))
            await stopping.wait()
        finally:
            is_clean = await workers.stop()

    # The supervisor serves no connections, so the open-file limit need not cover them.
    limits = replace(config.limits, max_connections=0)
    return serve(config.log, config.warnings, limits, main, has_store=False) or (EXIT_OK if is_clean else EXIT_FAULT)


def _raise_with_port_advice(error: ConfigError) -> NoReturn:
    """Raise ``error`` again, with the next step if its cause is a port that is in use."""
    if getattr(error.__cause__, "errno", None) != errno.EADDRINUSE:
        raise error
    advice = "Next step: stop the process that uses it, or choose other ports with --base-port"
    raise ConfigError(f"{error}. {advice}") from error


def parse_strictly(
    parser: argparse.ArgumentParser, argv: Sequence[str], known_settings: Mapping[str, Setting]
) -> argparse.Namespace:
    """Parse the arguments. For an unknown flag, raise ConfigError and suggest the most similar setting."""
    options, unknown = parser.parse_known_args(argv)
    for argument in unknown:
        flag = argument.partition("=")[0]
        if flag in ("--port", "--host"):
            raise ConfigError(f"flag {flag}: unknown flag; set the listen address with --http HOST:PORT")
        if flag.startswith("--"):
            if (setting := known_settings.get(flag[2:])) is not None:
                raise ConfigError(f"flag {flag}: this setting has no flag; set {setting.env} or use the config file")
            reject_unknown_key(
                flag[2:], f"flag {flag}", [key for key, setting in known_settings.items() if setting.flag]
            )
        raise ConfigError(f"unexpected argument {argument!r}")
    return options


def add_settings(parser: argparse.ArgumentParser, settings: Sequence[Setting]) -> None:
    """Add ``--config``, and a flag for each setting that has one."""
    parser.add_argument("--config", metavar="FILE", help="TOML file with the settings below")
    groups: dict[str, argparse._ArgumentGroup] = {}
    for setting in settings:
        if not setting.flag:
            continue
        if setting.group not in groups:
            groups[setting.group] = parser.add_argument_group(setting.group)
        default = f" (default {setting.default})" if setting.default not in ("", "false") else ""
        text = (setting.help + default).replace("%", "%%")
        flag = f"--{setting.key}"
        if setting.kind == "switch":
            groups[setting.group].add_argument(
                flag, action="store_const", const="true", dest=setting.key, default=None, help=text
            )
        else:
            groups[setting.group].add_argument(flag, metavar=setting.metavar, dest=setting.key, help=text)


def load(
    options: argparse.Namespace,
    environ: Mapping[str, str],
    known_settings: Collection[str],
    read: Callable[[Mapping[str, str], Mapping[str, str], str | None, str], ConfigT],
) -> ConfigT:
    """Read the configuration file, if any, and build a configuration with ``read``. Raises ConfigError."""
    flags = {key: value for key, value in vars(options).items() if key in known_settings and value is not None}
    path, source = options.config, "flag --config"
    if path is None and environ.get(ENV_PREFIX + "CONFIG"):
        path, source = environ[ENV_PREFIX + "CONFIG"], f"environment {ENV_PREFIX}CONFIG"
    if path is None:
        return read(flags, environ, None, "")
    try:
        text = Path(path).read_text(encoding="utf-8")
    except (OSError, ValueError) as error:
        raise ConfigError(f"{source}: cannot read {path}: {error}") from error
    return read(flags, environ, text, path)


def ready_line(config: Config, addresses: Addresses) -> str:
    """Return the line that announces readiness."""
    fields = [f"{name}={address}" for name in LISTENERS if (address := getattr(addresses, name)) is not None]
    return _format_ready_line(config, fields, addresses.http)


def _format_ready_line(config: Config, fields: Sequence[str], http: Address) -> str:
    # ``data=`` comes last because its value may contain spaces.
    data = ":memory:" if config.in_memory else config.data_dir
    return " ".join(["ready", *fields, *console_fields(config, http), f"node={config.node}", f"data={data}"])


def console_fields(config: Config | GatewayConfig, http: Address) -> list[str]:
    """Return the ready line's field with the URL of the web console, or no field if the console is off."""
    if not config.has_console:
        return []
    address = Address("localhost", http.port) if http.is_wildcard else http
    base_url = config.public_url or f"{'http' if config.tls is None else 'https'}://{address}"
    return [f"console={base_url}/console/"]
