"""``durable-streams config check`` and ``config check-gateway``."""

import sys
from collections.abc import Mapping

from durable_streams_client.cli.parser import CommandParser
from durable_streams_cluster.cli.process import EXIT_FAULT, EXIT_OK, report, reports_config_errors
from durable_streams_cluster.cli.serve import add_node_options, load_node_config
from durable_streams_cluster.cli.settings import EPILOG, add_settings, load_config
from durable_streams_cluster.common.errors import StorageError
from durable_streams_cluster.config.gateway import GatewayConfig
from durable_streams_cluster.config.memory_plan import plan_memory
from durable_streams_cluster.config.node import Config
from durable_streams_common.platforms import describe_python_requirement, is_python_too_new

_NODE_DESCRIPTION = """\
Check a node's settings, auth file, TLS files, data directory and bucket as serve does, and print the effective
configuration as TOML, with the source of each value and the memory that the node needs. Run it on the node's machine,
as the node's user. The node may be running. The command does not verify the stored data, bind ports or contact other
nodes. It writes only a temporary object to the bucket.
"""
_NODE_EXAMPLES = """\
examples:
  durable-streams config check --config node.toml
  durable-streams config check --http 0.0.0.0:4437 --allow-unauthenticated > node.toml

"""
_GATEWAY_DESCRIPTION = """\
Check a gateway's settings, auth file and TLS files as the gateway does, and print the effective configuration as TOML,
with the source of each value and the memory that the gateway needs. It does not bind ports or contact the nodes.
"""
_GATEWAY_EXAMPLES = """\
examples:
  durable-streams config check-gateway --config gateway.toml

"""


def configure(parser: CommandParser) -> None:
    """Define ``config check``."""
    parser.define(_check_node, _NODE_DESCRIPTION, _NODE_EXAMPLES + EPILOG)
    add_node_options(parser)


def configure_gateway(parser: CommandParser) -> None:
    """Define ``config check-gateway``."""
    parser.define(_check_gateway, _GATEWAY_DESCRIPTION, _GATEWAY_EXAMPLES + EPILOG)
    add_settings(parser, GatewayConfig)


@reports_config_errors
def _check_node(parser: CommandParser, argv: list[str], environ: Mapping[str, str]) -> int:
    return _check(load_node_config(parser, argv, environ))


@reports_config_errors
def _check_gateway(parser: CommandParser, argv: list[str], environ: Mapping[str, str]) -> int:
    config, _ = load_config(GatewayConfig, parser, argv, environ)
    return _check(config)


def _check(config: Config | GatewayConfig) -> int:
    for warning in config.warnings:
        report(warning, EXIT_OK)
    try:
        _check_files(config)
    except StorageError as error:
        return report(str(error), EXIT_FAULT)
    sys.stdout.write(config.values.to_toml())
    sys.stdout.write("\n" + plan_memory(config).to_comments())
    return EXIT_OK


def _check_files(config: Config | GatewayConfig) -> None:
    try:
        from durable_streams_cluster.server import preflight  # The base install lacks its dependencies.
    except ModuleNotFoundError as error:
        advice = "run pip install 'durable-streams-cluster[cluster]'"
        if is_python_too_new():
            advice = describe_python_requirement("that check")
        report(f"only the settings were checked, not the files that they name ({error}); {advice}", EXIT_OK)
        return
    if isinstance(config, Config):
        preflight.check_node(config)
    else:
        preflight.check_gateway(config)
