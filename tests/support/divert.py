"""Fault injection for one type of write."""

from collections.abc import Callable
from typing import Any

from durable_streams_cluster.api.interface import StreamService
from durable_streams_cluster.streams.commands import WriteCommand


def divert(streams: StreamService, command_type: type, handler: Callable[[Any], Any]) -> Callable[[WriteCommand], Any]:
    """Return a replacement for ``streams.submit`` that passes the commands of one type to ``handler`` instead."""
    submit = streams.submit
    return lambda command: handler(command) if isinstance(command, command_type) else submit(command)
