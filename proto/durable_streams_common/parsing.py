"""Parsers for addresses, durations and sizes, shared by the command line and the server's configuration.

Each parser raises ValueError with the rule that the text violates.
"""

import ipaddress
import re
from collections.abc import Mapping
from fractions import Fraction

DAY_S = 24 * 3600
_DURATION_UNITS: Mapping[str, Fraction | int] = {"ms": Fraction(1, 1000), "s": 1, "m": 60, "h": 3600, "d": DAY_S}
_SIZE_UNITS: Mapping[str, int] = {"": 1, "B": 1} | {
    prefix + suffix: base**power
    for suffix, base in (("B", 1000), ("iB", 1024))
    for power, prefix in enumerate("KMGT", start=1)
}
_HOST_NAME = re.compile(r"(?!-)[A-Za-z0-9_-]{1,63}(?<!-)(\.(?!-)[A-Za-z0-9_-]{1,63}(?<!-))*\.?")


def as_ip(host: str) -> ipaddress.IPv4Address | ipaddress.IPv6Address | None:
    """Return ``host`` as an IP address, or None if it is not one."""
    try:
        ip = ipaddress.ip_address(host)
    except ValueError:
        return None
    # ::ffff:0.0.0.0 binds every IPv4 interface, so treat a mapped address as the IPv4 address.
    return getattr(ip, "ipv4_mapped", None) or ip


def parse_host(text: str) -> str:
    """Validate a host name or IP address and return it unchanged."""
    # Reject names whose last label is numeric: the resolver treats "0" and "127.1" as addresses.
    if as_ip(text) or (_HOST_NAME.fullmatch(text) and not re.search(r"(^|\.)(\d+|0[xX][0-9a-fA-F]*)\.?$", text)):
        return text
    raise ValueError(f"{text!r} is not a host name or IP address")


def split_address(text: str) -> tuple[str, int]:
    """Return the host (without brackets) and the port of ``HOST:PORT`` or ``[IPv6]:PORT``."""
    host, colon, port = text.rpartition(":")
    if not colon or not re.fullmatch(r"[0-9]{1,5}", port) or int(port) > 65535:
        raise ValueError(f"{text!r} is not HOST:PORT (port 0 to 65535)")
    if not host:
        raise ValueError(f"{text!r} has no host: write 127.0.0.1:{port}, or 0.0.0.0:{port} for every interface")
    if host.startswith("[") and host.endswith("]") and ":" in host:
        return parse_host(host[1:-1]), int(port)
    if ":" in host:
        raise ValueError(f"{text!r}: write an IPv6 address in brackets, like [::1]:{port}")
    return parse_host(host), int(port)


def parse_seconds(text: str) -> float:
    """Return a duration such as ``500ms``, ``30s``, ``2m``, ``1h`` or ``7d`` in seconds. Zero is accepted."""
    match = re.fullmatch(r"([0-9]{1,9}(?:\.[0-9]{1,3})?)(ms|s|m|h|d)", text)
    if match is None:
        raise ValueError(f"{text!r} is not a duration: write a number and ms, s, m, h or d, like 30s")
    return float(Fraction(match[1]) * _DURATION_UNITS[match[2]])  # With floats, 1.1h would not be whole seconds.


def parse_size(text: str) -> int:
    """Return a positive size such as ``16MiB``, ``1GB`` or ``512`` in bytes."""
    match = re.fullmatch(r"([0-9]{1,18}) ?([A-Za-z]{0,3})", text)
    if match is None or match[2] not in _SIZE_UNITS:
        raise ValueError(
            f"{text!r} is not a size: write bytes, or a number and KiB, MiB, GiB, KB, MB or GB, like 16MiB"
        )
    size = int(match[1]) * _SIZE_UNITS[match[2]]
    if size == 0:
        raise ValueError("must be more than zero")
    return size
