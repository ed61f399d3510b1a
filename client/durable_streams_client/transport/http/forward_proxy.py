"""The choice of a forward proxy by ``HTTP_PROXY``, ``HTTPS_PROXY``, ``ALL_PROXY`` and ``NO_PROXY``."""

from collections.abc import Mapping
from ipaddress import ip_address, ip_network

from yarl import URL

from durable_streams_client.errors import DurableStreamError


def select_proxy(origin: URL, settings: Mapping[str, str]) -> URL | None:
    """Return the proxy for an origin, if any. ``settings`` is the result of ``urllib.request.getproxies``.

    Raises:
        DurableStreamError: The proxy is not an HTTP proxy.
    """
    name = origin.scheme if settings.get(origin.scheme) else "all"
    address = settings.get(name)
    exemptions = settings.get("no", "").lower().replace(",", " ").split()
    if not address or any(_is_exempt(origin, exemption) for exemption in exemptions):
        return None
    proxy = URL(address if "://" in address else f"http://{address}")
    if proxy.scheme not in ("http", "https"):
        raise DurableStreamError(
            f"cannot connect to {origin}: {name.upper()}_PROXY has the unsupported scheme {proxy.scheme!r}. "
            f"Next step: use an http:// or https:// proxy, or add {origin.host} to NO_PROXY"
        )
    return proxy


def _is_exempt(origin: URL, exemption: str) -> bool:
    """Match an entry of ``NO_PROXY``. ``a.com`` includes its subdomains, and ``.a.com`` has only those."""
    scheme, _, address = exemption.rpartition("://")
    if scheme not in ("", "all", origin.scheme):
        return False
    if _is_in_range(str(origin.host), address):
        return True
    pattern = address.partition("/")[0]
    suffix = "." + pattern.lstrip("*.")
    names = (str(origin.host), str(origin.host_subcomponent), f"{origin.host_subcomponent}:{origin.port}")
    return pattern == "*" or any(name == pattern or name.endswith(suffix) for name in names)


def _is_in_range(host: str, address_range: str) -> bool:
    """Return whether the host is an IP address in a range such as ``10.0.0.0/8``. A name is not resolved."""
    try:
        return ip_address(host) in ip_network(address_range, strict=False)
    except ValueError:
        return False
