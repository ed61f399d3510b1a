"""Whom the proxy may ask: patterns of URLs, compared with what a URL is to browsers and servers (WHATWG). Pure.

A pattern is ``http(s)://HOST[:PORT][/PATH]``. ``*.example.com`` is every name below example.com and ``*`` any host; no
port is the scheme's own and ``:*`` any; in the path ``*`` is a part between two slashes and ``**`` all that follows; no
path is any path.

What a wildcard of the host lets in must be on the public internet: whoever may name a host may also have it resolve to
a machine behind this one. A host that a pattern names in full may be anywhere.
"""

import ipaddress
import re
from collections.abc import Iterable
from dataclasses import dataclass
from urllib.parse import unquote

import ada_url

_PATTERN = re.compile(r"(https?)://(\*|(?:\*\.)?[^*/?#:@\[\]]+|\[[0-9A-Fa-f:.]+\])(?::(\*|[0-9]{1,5}))?(/[^?#]*)?")
_DEFAULT_PORTS = (("http", 80), ("https", 443))
_HIDDEN = re.compile(r"%(2f|5c)", re.IGNORECASE)
"""A slash that is none to a pattern and may be one to whoever is asked."""
_MOST_DECODED = 4
"""No path is encoded so many times."""
_NAT64 = ipaddress.ip_network("64:ff9b::/96")

IpAddress = ipaddress.IPv4Address | ipaddress.IPv6Address


@dataclass(frozen=True, slots=True)
class Target:
    """A URL that may be asked for, in the form in which it was compared: send this one."""

    url: str
    host: str
    """As in the URL: a name in ASCII, or an address without brackets."""
    anywhere: bool = False
    """The host was named in full: it need not be on the public internet."""


@dataclass(frozen=True, slots=True)
class _Pattern:
    scheme: str
    host: str
    """Without its wildcard."""
    is_named: bool
    """The host is this one."""
    port: int | None
    """None: any."""
    path: re.Pattern[str] | None
    """None: any."""

    def matches(self, url: ada_url.URL) -> bool:
        scheme = url.protocol.removesuffix(":")
        if scheme != self.scheme or (self.port is not None and _port(url, scheme) != self.port):
            return False
        if url.hostname != self.host and (self.is_named or not url.hostname.endswith(self.host)):
            return False
        if self.path is None:
            return True
        hides = _HIDDEN.search(url.pathname) is not None or climbs(url.pathname)
        return not hides and self.path.fullmatch(url.pathname) is not None


class Allowed:
    """A list of patterns."""

    def __init__(self, patterns: Iterable[str]) -> None:
        """Raises ValueError with the pattern that is none."""
        self._patterns = [_parse(each) for each in patterns]

    def target(self, text: str) -> Target | None:
        """What is to be asked for; None: it is no such URL, or no pattern lets it in."""
        url = parse(text)
        matching = [each for each in self._patterns if each.matches(url)] if url is not None else []
        if url is None or not matching:
            return None
        host, anywhere = _bare(url.hostname), any(each.is_named for each in matching)
        address = _address(host)
        if address is not None and not anywhere and not is_public(address):
            return None
        return Target(url.href.partition("#")[0], host, anywhere)


def parse(text: str) -> ada_url.URL | None:
    """An absolute URL of HTTP without a user's name in it; None: it is something else."""
    try:
        url = ada_url.URL(text)
    except ValueError:
        return None
    if url.protocol not in ("http:", "https:") or not url.hostname or url.username or url.password:
        return None
    return url


def climbs(path: str) -> bool:
    """Whether some server takes a part of it for ``..``.

    One that decodes a path before it looks, twice even, or that knows parameters (``..;x``).
    """
    for _ in range(_MOST_DECODED):
        decoded = unquote(path, "latin-1")
        if decoded == path:
            return any(part.partition(";")[0] == ".." for part in re.split(r"[/\\]", path))
        path = decoded
    return True


def is_public(address: IpAddress) -> bool:
    """Whether an address is on the public internet, also what is inside of one that stands for another."""
    if isinstance(address, ipaddress.IPv6Address):
        inside = address.ipv4_mapped or address.sixtofour or (address.teredo or (None, None))[1]
        if address in _NAT64:
            inside = ipaddress.IPv4Address(int(address) & 0xFFFFFFFF)
        if inside is not None:
            return is_public(inside)
    return address.is_global and not address.is_multicast


def _parse(text: str) -> _Pattern:
    match = _PATTERN.fullmatch(text)
    if match is None:
        raise ValueError(f"{text!r} is not http(s)://HOST[:PORT][/PATH], with * for any")
    scheme, host, port, path = match.groups()
    wild = host.startswith("*")
    # As the host of a URL: lower case, in ASCII, an address in its one form.
    url = parse(f"{scheme}://{host[2:] if wild else host}/") if host != "*" else None
    if host != "*" and url is None:
        raise ValueError(f"{text!r}: {host!r} is no host")
    name = url.hostname if url is not None else ""
    number = dict(_DEFAULT_PORTS)[scheme] if port is None else None if port == "*" else int(port)
    return _Pattern(scheme, f".{name}" if wild and name else name, not wild, number, _glob(path))


def _glob(path: str | None) -> re.Pattern[str] | None:
    if path in (None, "/**"):
        return None
    assert path is not None
    pieces = (".*" if each == "**" else "[^/]*" if each == "*" else re.escape(each) for each in _split(path))
    return re.compile("".join(pieces))


def _split(path: str) -> list[str]:
    return re.split(r"(\*\*|\*)", path)


def _port(url: ada_url.URL, scheme: str) -> int:
    return int(url.port) if url.port else dict(_DEFAULT_PORTS)[scheme]


def _bare(host: str) -> str:
    return host.strip("[]")


def _address(host: str) -> IpAddress | None:
    try:
        return ipaddress.ip_address(host)
    except ValueError:
        return None
