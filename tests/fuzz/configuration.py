"""Fuzz targets for settings: any flags, environment and file yield a valid configuration or a ``ConfigError``.

An input consists of ``--flag value`` and ``NAME=value`` lines, then a ``---`` line, then the TOML file.
"""

from collections.abc import Callable
from typing import Any
from urllib.parse import quote

from durable_streams_cluster.common.errors import ConfigError
from durable_streams_cluster.common.limits import Limits
from durable_streams_cluster.config.environment import is_service_link, unknown_env_warnings
from durable_streams_cluster.config.node import Config
from durable_streams_cluster.config.prefix_policies import NO_POLICY, parse_policies
from durable_streams_cluster.config.schema import Address, parse_address
from durable_streams_cluster.config.value_types import parse_duration
from durable_streams_cluster.http_api import paths
from durable_streams_common.parsing import parse_host, parse_size
from tests.fuzz.assertions import assert_error_message

LIMITS = Limits()
ROUND_TRIP_FIELDS = (
    "node",
    "data_dir",
    "in_memory",
    "listen",
    "advertise",
    "public_url",
    "initial_cluster",
    "join",
    "log",
    "limits",
)


def check_config(data: bytes) -> None:
    arguments, separator, file = data.partition(b"---\n")
    flags: dict[str, str] = {}
    environ: dict[str, str] = {}
    for line in arguments.decode("utf-8", "surrogateescape").split("\n"):
        if line.startswith("--"):
            name, _, value = line[2:].partition(" ")
            flags[name] = value
        elif line:
            name, _, value = line.partition("=")
            environ[name] = value
    config = try_load(flags, environ, file.decode("utf-8", "replace") if separator else None)
    if config is None:
        return
    reloaded = try_load({}, {}, config.values.to_toml())
    assert reloaded is not None, config.values.to_toml()
    for name in ROUND_TRIP_FIELDS:
        assert getattr(reloaded, name) == getattr(config, name), name
    for address in (config.listen.http, config.listen.grpc, config.listen.peer, config.listen.ops):
        assert parse_address(str(address)) == address
        assert address.is_loopback or config.allow_unauthenticated or config.auth_file or config.tls or config.peer_tls
    assert not Address(config.advertise, 0).is_wildcard
    if config.public_url is not None:
        assert all("!" <= char <= "~" for char in config.public_url), "the URL is not valid in a header"
    for warning in (*unknown_env_warnings(environ), *config.warnings):
        assert warning.startswith(("ignored unknown environment variables: ", "cors-origins: "))


def try_load(flags: dict[str, str], environ: dict[str, str], file: str | None) -> Config | None:
    try:
        return Config.load(flags, environ, file, "node.toml")
    except ConfigError as error:
        assert_error_message(error)
        return None


def check_settings(data: bytes) -> None:
    """Check that each setting parser either returns a value within its limits or raises ``ValueError``."""
    text = data.decode("utf-8", "surrogateescape")
    host = try_parse(parse_host, text)
    assert host is None or host == text
    address = try_parse(parse_address, text)
    if address is not None:
        assert 0 <= address.port <= 65535
        assert parse_host(address.host)
        assert parse_address(str(address)) == address
        assert not (address.is_loopback and address.is_wildcard)
    seconds = try_parse(parse_duration, text)
    assert seconds is None or 0 < seconds <= 24 * 3600
    policies = try_parse(parse_policies, text)
    if policies is not None:
        for prefix in policies.by_prefix:
            assert policies.for_path(prefix) == policies.by_prefix[prefix]
            path = prefix if len(prefix.encode()) == LIMITS.max_path_bytes else prefix + "x"
            assert paths.stream_path(quote(path).encode(), LIMITS.max_path_bytes) == path, "no path matches the prefix"
        prefixes = [prefix for prefix in policies.by_prefix if text.startswith(prefix)]
        assert policies.for_path(text) == (policies.by_prefix[max(prefixes, key=len)] if prefixes else NO_POLICY)
    size = try_parse(parse_size, text)
    assert size is None or 0 < size < 10**18 * 2**40
    assert is_service_link("DURABLE_STREAMS_HTTP", text) is False
    is_service_link(text, text)


def try_parse(parse: Callable[[str], Any], text: str) -> Any:
    try:
        return parse(text)
    except ValueError as error:
        assert_error_message(error)
        return None
