"""Settings of the durable proxy."""

import pytest

from durable_streams_cluster.common.errors import ConfigError
from durable_streams_cluster.config.gateway import GatewayConfig
from durable_streams_cluster.config.node import Config
from durable_streams_cluster.config.proxy import ProxyConfig

SECRET = "a-secret-of-some-length"


def test_proxy_is_disabled_by_default() -> None:
    assert Config.load({}, {}, None).proxy == ProxyConfig()


def test_node_and_gateway_parse_the_same_settings() -> None:
    text = f"""
        [proxy]
        secret = "{SECRET}"
        allow = ["https://api.openai.com/**", "http://localhost:*"]
        routes = ["openai=https://API.openai.com/"]
        ttl = "2h"
        max-bytes = "1MiB"
        max-requests = 7
    """
    patterns = ("https://api.openai.com/**", "http://localhost:*")
    routes = (("openai", "https://api.openai.com"),)
    expected = ProxyConfig((SECRET,), patterns, routes, 7200, 1 << 20, 7)
    assert Config.load({}, {}, text).proxy == expected
    assert GatewayConfig.load({}, {}, text).proxy == expected


def test_secret_is_redacted() -> None:
    config = Config.load({}, {"DURABLE_STREAMS_PROXY_SECRET": SECRET}, None)
    assert config.proxy.secrets == (SECRET,)
    assert SECRET not in config.values.to_toml()
    assert SECRET not in repr(config)
    assert "secret is set (redacted)" in config.values.to_toml()
    for invalid in ("too-short", f"{SECRET} x", f"{SECRET},short"):
        with pytest.raises(ConfigError, match="16 characters") as error:
            Config.load({}, {"DURABLE_STREAMS_PROXY_SECRET": invalid}, None)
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
def test_error_names_the_invalid_setting(key: str, value: str, message: str) -> None:
    environ = {"DURABLE_STREAMS_PROXY_SECRET": SECRET, f"DURABLE_STREAMS_PROXY_{key.upper().replace('-', '_')}": value}
    with pytest.raises(ConfigError, match=message) as error:
        Config.load({}, environ, None)
    assert f"proxy.{key}" in str(error.value)


def test_allowlist_requires_secret() -> None:
    with pytest.raises(ConfigError, match=r"needs proxy\.secret"):
        Config.load({}, {"DURABLE_STREAMS_PROXY_ALLOW": "http://localhost"}, None)
