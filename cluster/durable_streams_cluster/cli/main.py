"""Registration of the server's commands, called through the ``durable_streams.commands`` entry point.

Every run of ``durable-streams`` imports this module, also in the base install. It therefore imports a command's module
only when that command is selected.
"""

from durable_streams_client.cli.parser import CommandParser


def register(root: CommandParser) -> None:
    """Add the server's commands to the command tree."""
    root.add_command("serve", "run a node", _serve)
    root.add_command("gateway", "run an HTTP gateway in front of a remote cluster", _gateway)
    cluster = root.add_command("cluster", "run a local development cluster")
    cluster.define(None, "Run a local development cluster.")
    cluster.add_command("up", "run a cluster on this machine", _cluster_up)
    root.add_command("secure", "generate certificates, a signing key and settings", _secure)
    config = root.add_command("config", "check a configuration")
    config.define(None, "Check a node's configuration without starting the node.")
    config.add_command("check", "print the effective configuration", _config_check)
    root.commands["admin"].defer(_add_offline_commands)


def _add_offline_commands(admin: CommandParser) -> None:
    admin.add_command("restore", "offline: restore a data directory from a backup", _restore)
    admin.add_command("verify", "offline: check a data directory for corruption", _verify)
    admin.add_command("recover", "offline: recover from a permanent loss of quorum", _recover)


def _serve(parser: CommandParser) -> None:
    from durable_streams_cluster.cli import serve

    serve.configure_serve(parser)


def _config_check(parser: CommandParser) -> None:
    from durable_streams_cluster.cli import serve

    serve.configure_check(parser)


def _gateway(parser: CommandParser) -> None:
    from durable_streams_cluster.cli import gateway

    gateway.configure(parser)


def _cluster_up(parser: CommandParser) -> None:
    from durable_streams_cluster.cli.devcluster import command

    command.configure(parser)


def _secure(parser: CommandParser) -> None:
    from durable_streams_cluster.cli import secure

    secure.configure(parser)


def _restore(parser: CommandParser) -> None:
    from durable_streams_cluster.cli import restore

    restore.configure_restore(parser)


def _verify(parser: CommandParser) -> None:
    from durable_streams_cluster.cli import restore

    restore.configure_verify(parser)


def _recover(parser: CommandParser) -> None:
    from durable_streams_cluster.cli import recover

    recover.configure(parser)
