"""Standalone gateways that run as child processes."""

import sys
from collections.abc import Sequence
from pathlib import Path

from tests.support.server_process import LOOPBACK, Server


class GatewayServer(Server):
    """A ``durable-streams gateway`` on free ports. It can be started repeatedly."""

    def __init__(self, folder: Path, targets: Sequence[str], arguments: Sequence[str] = ()) -> None:
        """Configure the gateway. ``targets`` are the nodes' gRPC addresses, as ``HOST:PORT``."""
        super().__init__(folder, arguments)
        self.targets = ",".join(targets)

    def command(self) -> list[str]:
        addresses = [word for name in ("http", "ops") for word in (f"--{name}", f"{LOOPBACK}:{self.ports[name]}")]
        program = [sys.executable, "-m", "durable_streams_client.cli", "gateway", "--target", self.targets]
        return [*program, *addresses, *self.arguments]
