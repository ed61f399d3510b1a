"""The check of ``Host`` that protects a server without authentication from DNS rebinding. Pure.

In that attack, a website points its own DNS name at this server. The browser then treats both as one origin, and only
``Host`` reveals the attack. See docs/operations/security.md#dns-rebinding.
"""

import re
from collections.abc import Sequence
from typing import Any

from durable_streams_cluster.config.schema import Address
from durable_streams_cluster.http_api.headers import Headers

PRIVATE_NAME = re.compile(
    rb"[^.]*|localhost\.|.+\.(localhost|internal|svc|svc\.cluster\.local)\.?|\d{1,3}(\.\d{1,3}){3}|\[[0-9a-f:.]+\]"
)
"""The hosts that are not in the public DNS: names without a dot, reserved and Kubernetes domains, and IP addresses."""


def is_allowed_host(host: bytes, names: frozenset[bytes]) -> bool:
    """Return whether a ``Host`` value is one of the lower-case ``names``, or cannot result from DNS rebinding.

    The port is ignored, because port forwarding changes it.
    """
    name, _ = split_host(host)
    return name in names or PRIVATE_NAME.fullmatch(name) is not None


def is_plain_http_browser(headers: Headers) -> bool:
    """Return whether a request looks like that of a browser over plain HTTP, which DNS rebinding needs.

    A page cannot change the outcome. It can set the value of ``Accept-Language`` and of ``User-Agent``, so neither
    value is evidence. It cannot remove ``Accept-Language``, or set the other two headers in this table.

    ====================================  ===============  ==============  =====================
    Client                                Accept-Language  Sec-Fetch-Mode  br in Accept-Encoding
    ====================================  ===============  ==============  =====================
    Browser, plain HTTP to a public name  yes              no              no
    Browser, HTTPS                        yes              unless old      yes
    Node.js's ``fetch``                   yes              yes             only over HTTPS
    Deno's ``fetch``                      yes              no              yes
    Bun's ``fetch``, curl, the SDK        no               no              varies
    ====================================  ===============  ==============  =====================
    """
    if b"accept-language" not in headers or b"sec-fetch-mode" in headers:
        return False
    return b"br" not in headers.get(b"accept-encoding", b"")


def is_direct_loopback_request(host: bytes, server: Sequence[Any] | None) -> bool:
    """Return whether a request has arrived over loopback, with a ``Host`` that names the listener's own port.

    A page that reaches the listener by DNS rebinding must name that port. A reverse proxy on the same machine has
    another one. ``server`` is the connection's local address, as in the ASGI scope.
    """
    if server is None or server[1] is None:
        return False
    _, port = split_host(host)
    return Address(*server).is_loopback and (port or b"80") == b"%d" % server[1]


def split_host(host: bytes) -> tuple[bytes, bytes]:
    """Split ``NAME[:PORT]`` into the lower-case name and the port, which is empty if there is none."""
    name, colon, port = host.lower().rpartition(b":")
    if colon and port.isdigit():
        return name, port
    return host.lower(), b""
