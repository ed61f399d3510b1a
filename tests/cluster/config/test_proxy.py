"""Settings of the durable proxy."""

import pytest

from durable_streams_cluster.common.errors import ConfigError
from durable_streams_cluster.config.gateway import GatewayConfig
from durable_streams_cluster.config.node import Config
from durable_streams_cluster.config.proxy import ProxyConfig

SECRET = "a-secret-of-some-length"


def test_there_is_none_unless_it_has_a_secret() -> None:
    assert Config.load({}, {}, None).proxy == ProxyConfig()


def test_nodes_and_gateways_are_told_alike() -> None:
    text = f"""
        [proxy]
        secret = "{SECRET}"
        allow = ["https://api.openai.com/**", "http://localhost:*"]
        routes = ["openai=https://API.openai.com/"]
        ttl = "2h"
        max-bytes = "1MiB"
        max-requests = "7"
    """
    patterns = ("https://api.openai.com/**", "http://localhost:*")
    routes = (("openai", "https://api.openai.com"),)
    wanted = ProxyConfig((SECRET,), patterns, routes, 7200, 1 << 20, 7)
    assert Config.load({}, {}, text).proxy == wanted
    assert GatewayConfig.load({}, {}, text).proxy == wanted


def test_the_secret_is_shown_nowhere() -> None:
    config = Config.load({}, {"DURABLE_STREAMS_PROXY_SECRET": SECRET}, None)
    assert config.proxy.secrets == (SECRET,)
    assert SECRET not in config.to_toml()
    assert "secret is set (redacted)" in config.to_toml()
    for wrong in ("too-short", f"{SECRET} x", f"{SECRET},short"):
        with pytest.raises(ConfigError, match="16 characters") as error:
            Config.load({}, {"DURABLE_STREAMS_PROXY_SECRET": wrong}, None)
        assert "short" not in str(error.value)
        assert SECRET not in str(error.value)


@pytest.mark.parametrize(
    ("key", "value", "message"),
    [
        ("allow", "api.openai.com", "is not http"),
        ("routes", "openai", "is not NAME=http"),
        ("routes", "a/b=https://c", "is not NAME=http"),
        ("routes", "a=https://c?d", "is not http"),
        ("routes", "a=https://c,a=https://d", "duplicate route"),
        ("ttl", "31d", "at most 30d"),
        ("max-requests", "0", "from 1 to"),
        ("max-bytes", "0", "more than zero"),
    ],
)
def test_what_is_wrong_is_named(key: str, value: str, message: str) -> None:
    environ = {"DURABLE_STREAMS_PROXY_SECRET": SECRET, f"DURABLE_STREAMS_PROXY_{key.upper().replace('-', '_')}": value}
    with pytest.raises(ConfigError, match=message) as error:
        Config.load({}, environ, None)
    assert f"proxy.{key}" in str(error.value)


def test_whom_to_ask_without_a_secret_is_a_mistake() -> None:
    with pytest.raises(ConfigError, match=r"needs proxy\.secret"):
        Config.load({}, {"DURABLE_STREAMS_PROXY_ALLOW": "http://localhost"}, None)
