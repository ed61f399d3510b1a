"""Host lookups in threads of their own.

An application can keep every thread of the event loop's default executor busy. A lookup that waited there would fail
appends and let leases expire.
"""

import _socket
import socket
import sys
from concurrent.futures import Future
from typing import Any

from durable_streams_client._internal.threads import call_in_thread


def start_lookup(*args: Any) -> Future[Any]:
    """Call ``socket.getaddrinfo`` in a new thread, and return the future of its result, which cannot be cancelled."""
    # gevent's replacement would start a hub and a thread pool for each lookup.
    getaddrinfo = _socket.getaddrinfo if "gevent.monkey" in sys.modules else socket.getaddrinfo
    try:
        return call_in_thread(getaddrinfo, *args)
    except RuntimeError:  # Python may refuse to start a thread during its exit, but a flush still needs to connect.
        addresses: Future[Any] = Future()
        addresses.set_result(getaddrinfo(*args))
        return addresses
