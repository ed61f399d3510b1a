"""Host name resolution in which an unresponsive name server delays only the lookups of its own names."""

import socket
from collections.abc import Sequence
from functools import partial
from typing import Any

from durable_streams_cluster.common.threads import BlockingRunner
from durable_streams_common.parsing import as_ip

LOOKUP_TIMEOUT_S = 30.0
"""The deadline of a lookup. The system's resolver waits 5 seconds for each unresponsive server, and then tries more."""
MAX_LOOKUPS_PER_HOST = 4

AddressInfo = tuple[socket.AddressFamily, socket.SocketKind, int, str, Any]

_lookups = BlockingRunner("the DNS lookup", LOOKUP_TIMEOUT_S, MAX_LOOKUPS_PER_HOST)


async def resolve(host: str, port: int, family: int = socket.AF_UNSPEC, flags: int = 0) -> Sequence[AddressInfo]:
    """Return the TCP addresses of a host, in the format of ``socket.getaddrinfo``.

    Raises:
        OSError: The lookup failed or timed out.
        UnicodeError: The host name is invalid.
    """
    look_up = partial(socket.getaddrinfo, host, port, family, socket.SOCK_STREAM, flags=flags)
    if as_ip(host):
        return look_up()
    return await _lookups.run_for(host, look_up)
