"""An allowlist of URL patterns, matched against WHATWG-normalized URLs, without I/O.

A pattern has the form ``http(s)://HOST[:PORT][/PATH]``:

- Host: ``*.example.com`` matches every subdomain of example.com, and ``*`` matches any host.
- Port: ``:*`` matches any port. Without a port, only the scheme's default port matches.
- Path: ``*`` matches within one segment, and ``**`` matches across segments. Without a path, any path matches.

To prevent server-side request forgery (SSRF), a host that matches only through a wildcard must have a public address:
an attacker who chooses the host name can also make it resolve to an internal machine. A host that a pattern names
exactly may have a private address.
"""

import ipaddress
import re
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from urllib.parse import unquote

import ada_url

_PATTERN = re.compile(r"(https?)://(\*|(?:\*\.)?[^*/?#:@\[\]]+|\[[0-9A-Fa-f:.]+\])(?::(\*|[0-9]{1,5}))?(/[^?#]*)?")
_DEFAULT_PORTS: Mapping[str, int] = {"http": 80, "https": 443}
_ENCODED_SEPARATOR = re.compile(r"%(2f|5c)", re.IGNORECASE)
"""An encoded slash or backslash. A pattern does not treat it as a separator, but the upstream server might."""
_MAX_DECODE_ROUNDS = 4
"""The maximum number of percent-decoding rounds. No legitimate path is encoded this many times."""
_NAT64 = ipaddress.ip_network("64:ff9b::/96")

IpAddress = ipaddress.IPv4Address | ipaddress.IPv6Address


@dataclass(frozen=True, slots=True)
class Target:
    """An allowed URL in the normalized form that was matched. Send this form, not the original text."""

    url: str
    host: str
    """The URL's host: an ASCII name, or an IP address without brackets."""
    allow_private: bool = False
    """True if the configuration names the host exactly, so that it may have a private address."""


@dataclass(frozen=True, slots=True)
class _Pattern:
    scheme: str
    host: str
    """The host without its wildcard."""
    is_exact_host: bool
    """True if the host must match exactly, and false if it is a suffix."""
    port: int | None
    """The port, or None for any port."""
    path: re.Pattern[str] | None
    """The path expression, or None for any path."""

    def matches(self, url: ada_url.URL) -> bool:
        scheme = url.protocol.removesuffix(":")
        if scheme != self.scheme or (self.port is not None and _effective_port(url, scheme) != self.port):
            return False
        if url.hostname != self.host and (self.is_exact_host or not url.hostname.endswith(self.host)):
            return False
        if self.path is None:
            return True
        is_ambiguous = _ENCODED_SEPARATOR.search(url.pathname) is not None or has_path_traversal(url.pathname)
        return not is_ambiguous and self.path.fullmatch(url.pathname) is not None


class Allowlist:
    """A list of URL patterns that outbound requests must match."""

    def __init__(self, patterns: Iterable[str]) -> None:
        """Parse the patterns. Raises ValueError if one is invalid."""
        self._patterns = [_parse_pattern(pattern) for pattern in patterns]

    def match(self, text: str) -> Target | None:
        """Return the normalized target for a URL, or None if the URL is invalid or not allowed."""
        url = parse_url(text)
        matching = [pattern for pattern in self._patterns if pattern.matches(url)] if url is not None else []
        if url is None or not matching:
            return None
        host = url.hostname.strip("[]")
        allow_private = any(pattern.is_exact_host for pattern in matching)
        address = _parse_ip(host)
        if address is not None and not allow_private and not is_public(address):
            return None
        return Target(url.href.partition("#")[0], host, allow_private)


def parse_url(text: str) -> ada_url.URL | None:
    """Parse an absolute HTTP(S) URL. Return None if it is invalid or contains credentials."""
    try:
        url = ada_url.URL(text)
    except ValueError:
        return None
    if url.protocol not in ("http:", "https:") or not url.hostname or url.username or url.password:
        return None
    return url


def has_path_traversal(path: str) -> bool:
    """Return whether some server could interpret a segment of ``path`` as ``..``.

    This covers servers that percent-decode the path first, even repeatedly, and servers that strip path parameters
    (``..;x``).
    """
    for _ in range(_MAX_DECODE_ROUNDS):
        decoded = unquote(path, "latin-1")
        if decoded == path:
            return any(segment.partition(";")[0] == ".." for segment in re.split(r"[/\\]", path))
        path = decoded
    return True


def is_public(address: IpAddress) -> bool:
    """Return whether an address is public. For an IPv6 address that embeds an IPv4 address, check the latter."""
    if isinstance(address, ipaddress.IPv6Address):
        embedded = address.ipv4_mapped or address.sixtofour or (address.teredo or (None, None))[1]
        if address in _NAT64:
            embedded = ipaddress.IPv4Address(int(address) & 0xFFFFFFFF)
        if embedded is not None:
            return is_public(embedded)
    return address.is_global and not address.is_multicast


def _parse_pattern(text: str) -> _Pattern:
    match = _PATTERN.fullmatch(text)
    if match is None:
        raise ValueError(f"{text!r} is not http(s)://HOST[:PORT][/PATH] (* is a wildcard)")
    scheme, host, port, path = match.groups()
    is_wildcard = host.startswith("*")
    # Normalize the host as in a URL: lower-case ASCII, or the canonical form of an IP address.
    url = parse_url(f"{scheme}://{host[2:] if is_wildcard else host}/") if host != "*" else None
    if host != "*" and url is None:
        raise ValueError(f"invalid host {host!r} in pattern {text!r}")
    name = url.hostname if url is not None else ""
    port_number: int | None
    if port is None:
        port_number = _DEFAULT_PORTS[scheme]
    elif port == "*":
        port_number = None
    else:
        port_number = int(port)
    return _Pattern(
        scheme, f".{name}" if is_wildcard and name else name, not is_wildcard, port_number, _compile_glob(path)
    )


def _compile_glob(path: str | None) -> re.Pattern[str] | None:
    if path is None or path == "/**":
        return None
    parts = re.split(r"(\*\*|\*)", path)
    wildcards = {"**": ".*", "*": "[^/]*"}
    return re.compile("".join(wildcards.get(part, re.escape(part)) for part in parts))


def _effective_port(url: ada_url.URL, scheme: str) -> int:
    return int(url.port) if url.port else _DEFAULT_PORTS[scheme]


def _parse_ip(host: str) -> IpAddress | None:
    try:
        return ipaddress.ip_address(host)
    except ValueError:
        return None
