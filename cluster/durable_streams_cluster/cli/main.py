"""Registration of the server's commands, called through the ``durable_streams.commands`` entry point.

Every run of ``durable-streams`` imports this module, also in the base install. It therefore imports a command's module
only when that command is selected.
"""

from collections.abc import Callable
from importlib import import_module

from durable_streams_client.cli.parser import CommandParser


def register(root: CommandParser) -> None:
    """Add the server's commands to the command tree."""
    root.add_command("serve", "run a node", _lazy("serve", "configure_serve"))
    root.add_command("gateway", "run an HTTP gateway in front of remote nodes", _lazy("gateway"))
    cluster = root.add_command("cluster", "run a local development cluster")
    cluster.define(None, "Run a local development cluster.")
    cluster.add_command("up", "run a cluster on this machine", _lazy("devcluster.command"))
    root.add_command("secure", "generate certificates, a signing key and settings", _lazy("secure"))
    config = root.add_command("config", "check a configuration")
    config.define(None, "Check the configuration of a node or gateway without starting it.")
    config.add_command("check", "check and print a node's configuration", _lazy("check"))
    config.add_command(
        "check-gateway", "check and print a gateway's configuration", _lazy("check", "configure_gateway")
    )
    root.commands["admin"].defer(_add_offline_commands)


def _add_offline_commands(admin: CommandParser) -> None:
    admin.add_command("restore", "offline: restore a data directory from a backup", _lazy("restore"))
    admin.add_command("verify", "offline: check a data directory for corruption", _lazy("restore", "configure_verify"))
    admin.add_command("repair-bucket", "put lost objects back into the bucket from a backup", _lazy("repair_bucket"))
    admin.add_command("recover", "offline: recover from a permanent loss of quorum", _lazy("recover"))


def _lazy(module: str, function: str = "configure") -> Callable[[CommandParser], None]:
    """Return a function that imports a module of this package and calls its ``function`` to define a command."""

    def configure(parser: CommandParser) -> None:
        getattr(import_module(f"{__package__}.{module}"), function)(parser)

    return configure
