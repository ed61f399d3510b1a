"""``durable-streams cluster up``: options, preflight checks, signals, and restarting nodes on Enter."""

import asyncio
import contextlib
import errno
import os
import signal
import socket
import sys
from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path

from durable_streams_client.cli import path_types
from durable_streams_client.cli.main import build_parser
from durable_streams_client.cli.parser import CommandParser
from durable_streams_cluster.cli.devcluster.console import ClusterConsole
from durable_streams_cluster.cli.devcluster.plan import LOOPBACK, ClusterPlan, plan_cluster
from durable_streams_cluster.cli.devcluster.runner import STOP_TIMEOUT_S, ClusterRunner
from durable_streams_cluster.cli.process import EXIT_FAULT, EXIT_OK, EXIT_USAGE, reports_config_errors
from durable_streams_cluster.cli.serve import load_node_config
from durable_streams_cluster.cli.supervisor import gather_until
from durable_streams_cluster.common.errors import ConfigError, StorageError
from durable_streams_cluster.config.schema import ENV_PREFIX, LISTENERS
from durable_streams_cluster.storage.data_dir import check_shard_count, is_shard_data_dir, shard_data_dir
from durable_streams_cluster.storage.identity import IdentityFile
from durable_streams_common.home import expand_home
from durable_streams_common.output import queued_stdio
from durable_streams_common.signals import termination_signals

_DESCRIPTION = """\
Run a cluster in this terminal, with one process per node and shard. Each log line is prefixed with its node's name.
A node that exits stays down until you press Enter. Ctrl-C stops all nodes gracefully; a second Ctrl-C kills them.
"""
_EPILOG = """\
Node i (from 0) listens on 127.0.0.1 at ports BASE+10i (http), +1 (grpc), +2 (peer) and +3 (ops). The nodes keep their
data in DIR/n1, DIR/n2 and so on, and reuse it when started again with the same DIR.
With --shards, each node runs one process for each shard K, labeled n1/sK. They share the node's http and grpc ports,
and each listens at BASE+10i+200K +2 (peer), +3 (ops) and +4 (its own grpc).
All nodes read settings from the environment: DURABLE_STREAMS_LOG_LEVEL=debug, DURABLE_STREAMS_CONFIG=all.toml.
`durable-streams serve --help` describes the settings.

examples:
  durable-streams cluster up
  durable-streams cluster up --nodes 5 --base-port 5000 --data-dir /tmp/five
  durable-streams cluster up --nodes 3 --shards 4

exit codes: 0 clean shutdown, 1 node failure, 2 usage error, port in use or incompatible data directory
"""


def configure(parser: CommandParser) -> None:
    """Define ``cluster up``."""
    parser.define(_up, _DESCRIPTION, _EPILOG)
    parser.add_argument("--nodes", type=int, default=3, metavar="N", help="number of nodes: 1, 3 or 5 (default 3)")
    parser.add_argument("--shards", type=int, metavar="N", help="number of shards of a new cluster (default 1)")
    parser.add_argument(
        "--data-dir", metavar="DIR", type=path_types.local_path, help="parent of the data directories (default ./data)"
    )
    parser.add_argument("--base-port", type=int, default=4437, metavar="PORT", help="the first port (default 4437)")


@reports_config_errors
def _up(parser: CommandParser, argv: list[str], environ: Mapping[str, str]) -> int:
    parser.set_defaults(shards=environ.get(f"{ENV_PREFIX}SHARDS") or 1)
    options = parser.parse_args(argv)
    try:
        data_dir = options.data_dir or expand_home(environ.get(f"{ENV_PREFIX}DATA_DIR") or "./data")
    except ValueError as error:
        raise ConfigError(f"environment {ENV_PREFIX}DATA_DIR: {error}") from None
    plan = plan_cluster(options.nodes, data_dir, options.base_port, options.shards)
    plan = _detect_tls(plan, environ)
    _check_data_dirs(plan)
    _check_ports(plan)
    with queued_stdio():
        console = ClusterConsole([node.name for node in plan.nodes], sys.stdout, sys.stderr)
        return asyncio.run(_run(plan, console))


def _detect_tls(plan: ClusterPlan, environ: Mapping[str, str]) -> ClusterPlan:
    """Return the plan with ``has_tls`` set if the environment or its configuration file enables TLS."""
    try:
        config = load_node_config(*build_parser().resolve(plan.arguments(plan.processes[0])), environ)
    except ConfigError:
        return plan  # The nodes report the error.
    return replace(plan, nodes=tuple(replace(node, has_tls=config.tls is not None) for node in plan.nodes))


# --- Preflight checks


def _check_data_dirs(plan: ClusterPlan) -> None:
    """Reject a plan that changes the shard count or omits an existing member. Additional nodes are fine: they join."""
    names = [node.name for node in plan.nodes]
    root = Path(plan.data_dir)
    for node in plan.nodes:
        check_shard_count(Path(node.data_dir), plan.shards)
    pattern = "*/identity" if plan.shards == 1 else f"{shard_data_dir(Path('*'), 0, plan.shards)}/identity"
    for identity_path in sorted(root.glob(pattern)):
        directory = root / identity_path.relative_to(root).parts[0]
        if is_shard_data_dir(directory):  # It belongs to a standalone ``serve --shards``.
            continue
        try:
            identity = IdentityFile(identity_path.parent).read()
        except StorageError as error:
            raise ConfigError(str(error)) from error
        if identity is not None and identity.bootstrapped and identity.node not in names:
            raise ConfigError(
                f"{directory} belongs to a member of the cluster in {plan.data_dir}, but --nodes "
                f"{len(names)} would not start it. Next step: set --nodes to the cluster's size, or use another "
                f"--data-dir. If {identity.node} was removed from the cluster (durable-streams admin remove), move or "
                f"delete {directory}"
            )


def _check_ports(plan: ClusterPlan) -> None:
    """Raise a ConfigError that lists every port of the plan that is in use."""
    in_use = []
    users = {
        node.port(listener): f"{node.label} {listener}"
        for node in (*plan.processes, *plan.nodes)  # A shared port is reported under the node's name.
        for listener in LISTENERS
    }
    for port, user in sorted(users.items()):
        with socket.socket() as probe:
            probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)  # The servers set this too.
            try:
                probe.bind((LOOPBACK, port))
            except OSError as error:
                if error.errno != errno.EADDRINUSE:
                    raise ConfigError(f"cannot listen on {LOOPBACK}:{port}: {error.strerror}") from error
                in_use.append(f"{LOOPBACK}:{port} ({user})")
    if in_use:
        verb = "is" if len(in_use) == 1 else "are"
        raise ConfigError(
            f"{', '.join(in_use)} {verb} in use by another process (perhaps a cluster that is still running). "
            "Next step: stop it, or choose other ports with --base-port"
        )


def _standalone_data_notice(plan: ClusterPlan) -> str:
    """Return a notice if the directory holds the data of a standalone ``serve``, which also defaults to ./data."""
    root = Path(plan.data_dir)
    if (root / "identity").exists() or any(map(is_shard_data_dir, root.glob("*"))):
        return f"note: {plan.data_dir} also holds the data of a standalone node; this cluster does not use it"
    return ""


# --- Running the cluster


async def _run(plan: ClusterPlan, console: ClusterConsole) -> int:
    cluster = ClusterRunner(plan, console)
    stopping = asyncio.Event()
    _install_signal_handlers(cluster, console, stopping)
    console.print_starting(plan, _standalone_data_notice(plan))
    try:
        failures = await gather_until(stopping, [_run_until_failure(cluster)])
    finally:
        is_clean = await cluster.supervisor.stop(STOP_TIMEOUT_S)
    if failures:
        return failures[0]
    return EXIT_OK if is_clean else EXIT_FAULT


async def _run_until_failure(cluster: ClusterRunner) -> int:
    """Run until startup fails or no node is left, and return the exit code."""
    if (exit_code := await cluster.start()) is not None:
        return EXIT_USAGE if exit_code == EXIT_USAGE else EXIT_FAULT
    _restart_on_enter(cluster)
    await cluster.watch()
    return EXIT_FAULT


def _install_signal_handlers(cluster: ClusterRunner, console: ClusterConsole, stopping: asyncio.Event) -> None:
    def on_signal(signum: signal.Signals) -> None:
        if not stopping.is_set():
            console.print_stopping(list(cluster.pids()))
            stopping.set()
        elif signum != signal.SIGHUP:
            cluster.supervisor.kill_all()

    for signum in (signal.SIGINT, *termination_signals()):
        asyncio.get_running_loop().add_signal_handler(signum, on_signal, signum)


def _restart_on_enter(cluster: ClusterRunner) -> None:
    """Restart the stopped nodes whenever a line arrives on standard input."""
    loop = asyncio.get_running_loop()
    # Without this, reading the terminal from a background job would suspend the process.
    signal.signal(signal.SIGTTIN, signal.SIG_IGN)

    def on_input() -> None:
        try:
            data = os.read(0, 4096)
        except OSError:
            data = b""
        if b"\n" in data:
            cluster.restart_stopped()
        if not data:
            loop.remove_reader(0)
            cluster.can_restart = False

    with contextlib.suppress(OSError):  # Standard input cannot be polled, for example if it is /dev/null.
        loop.add_reader(0, on_input)
        cluster.can_restart = True
