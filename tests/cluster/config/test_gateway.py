"""Gateway settings, including those shared with nodes."""

from operator import attrgetter

import pytest

from durable_streams_cluster.common.errors import ConfigError
from durable_streams_cluster.common.limits import MIB
from durable_streams_cluster.config.environment import unknown_env_warnings
from durable_streams_cluster.config.gateway import MAX_WORKERS, GatewayConfig
from durable_streams_cluster.config.node import Config


def load(file: str | None = None, environ: dict[str, str] | None = None, **flags: str) -> GatewayConfig:
    return GatewayConfig.load(
        {key.replace("_", "-"): text for key, text in flags.items()}, environ or {}, file, "gateway.toml"
    )


def test_defaults() -> None:
    config = load()
    assert (config.target, config.token, config.workers) == (("127.0.0.1:4438",), None, 1)
    assert (str(config.http), str(config.ops)) == ("127.0.0.1:4537", "127.0.0.1:4540")
    assert (config.grpc, config.public_url, config.warnings) == (None, None, ())
    assert (config.limits.memory_budget, config.limits.max_append_bytes) == (256 * MIB, 16 * MIB)
    assert config.limits.max_append_bytes <= config.limits.max_inflight_bytes


def test_flag_environment_and_file_are_equivalent() -> None:
    texts = {"switch": "true", "duration": "7s", "size": "4MiB"}
    overrides = {
        "memory-budget": "1GiB",
        "workers": "3",
        "grpc": "127.0.0.1:4538",
        "token": "secret",
        "public-url": "http://a",
        "log.level": "debug",
    }
    for setting in GatewayConfig.settings().values():
        text = overrides.get(setting.key) or texts.get(setting.type.kind) or setting.default
        section, _, name = setting.key.rpartition(".")
        quoted = text if setting.type.kind == "switch" else f'"{text}"'
        file = f"[{section}]\n{name} = {quoted}" if section else f"{name} = {quoted}"
        by_flag = GatewayConfig.load({setting.key: text}, {}, None)
        assert by_flag == load(environ={setting.env: text}) == load(file), setting.key
        assert (by_flag != load()) == (text != setting.default), setting.key


def test_shared_settings_match_node_definitions() -> None:
    syntax = attrgetter("type.kind", "type.metavar", "has_flag")
    nodes = Config.settings()
    for setting in GatewayConfig.settings().values():
        node = nodes.get(setting.key)
        assert node is None or syntax(node) == syntax(setting)


def test_target_accepts_toml_array_or_comma_list() -> None:
    assert load('target = ["a:1", "b:2"]').target == ("a:1", "b:2")
    assert load(target=" a:1, [::1]:2 ,a:1").target == ("a:1", "[::1]:2")


def test_source_precedence() -> None:
    file = "workers = 2"
    environ = {"DURABLE_STREAMS_WORKERS": "3"}
    assert [load(file).workers, load(file, environ).workers, load(file, environ, workers="4").workers] == [2, 3, 4]
    assert load(file, {"DURABLE_STREAMS_WORKERS": ""}).workers == 2


def test_node_variables_cause_no_warning() -> None:
    environ = {"DURABLE_STREAMS_DATA_DIR": "/data", "DURABLE_STREAMS_CONFIG": "x", "DURABLE_STREAMS_WORKER": "3"}
    (warning,) = unknown_env_warnings(environ)
    assert "DURABLE_STREAMS_WORKER (did you mean DURABLE_STREAMS_WORKERS?)" in warning
    assert "DATA_DIR" not in warning


@pytest.mark.parametrize(
    ("flags", "message"),
    [
        ({"target": ""}, "target (flag --target): must not be empty; use the HOST:PORT of a node's --grpc listener"),
        ({"target": " "}, "must not be empty"),
        ({"target": "a"}, "'a' is not HOST:PORT"),
        ({"target": "a:1,"}, "'' is not HOST:PORT"),
        ({"target": ":1"}, "':1' has no host"),
        ({"target": "a:0"}, "'a:0' must have a non-zero port"),
        ({"target": "http://a:1"}, "'http://a:1' is a URL, but gateways use gRPC; use the HOST:PORT"),
        ({"target": "a:1,https://b"}, "'https://b' is a URL"),
        ({"target": "::1:2"}, "write an IPv6 address in brackets"),
        ({"target": "a:1\x00"}, "has control characters"),
        ({"workers": "0"}, f"'0' is not a number from 1 to {MAX_WORKERS}"),
        ({"workers": "65"}, "'65' is not a number"),
        ({"workers": "-1"}, "'-1' is not a number"),
        ({"workers": "two"}, "'two' is not a number"),
        ({"workers": "²"}, "'²' is not a number"),
        ({"workers": "1.0"}, "'1.0' is not a number"),
        ({"workers": ""}, "'' is not a number"),
        ({"workers": "0001999"}, "'0001999' is not a number"),
        ({"workers": "9" * 9999}, "is not a number"),
        ({"http": "127.0.0.1:9", "ops": "127.0.0.1:9"}, "ops (flag --ops): 127.0.0.1:9 is already used by http"),
        ({"workers": "4", "ops": "127.0.0.1:9", "http": "127.0.0.1:12"}, "ports up to 12, which overlaps http"),
        ({"workers": "4", "ops": "127.0.0.1:9", "grpc": "127.0.0.1:12"}, "ports up to 12, which overlaps grpc"),
        ({"grpc": "127.0.0.1:4438"}, "grpc (flag --grpc): 127.0.0.1:4438 is also a target"),
        ({"grpc": "0.0.0.0:9"}, "grpc (flag --grpc): 0.0.0.0:9 can be reached by other machines"),
        ({"workers": "3", "ops": "127.0.0.1:65534"}, "3 workers need ports up to 65536"),
        ({"http": "0.0.0.0:9"}, "http (flag --http): 0.0.0.0:9 can be reached by other machines"),
        ({"ops": "0.0.0.0:9"}, "ops (flag --ops): 0.0.0.0:9 can be reached by other machines"),
        ({"max-append-bytes": "65MiB"}, "exceeds the maximum of 64MiB"),
        ({"max-append-bytes": "30MiB"}, "exceeds the in-flight limit"),
        ({"memory-budget": "1MiB"}, "below the minimum of 64MiB"),
        ({"long-poll-timeout": "0s"}, "must be more than zero"),
        ({"public-url": "ftp://a"}, "is not http(s)://"),
        ({"data-dir": "x"}, "flag --data-dir: unknown setting 'data-dir'"),
        ({"target": "a:1", "targets": "b:1"}, "did you mean 'target'?"),
    ],
)
def test_rejects_invalid_settings(flags: dict[str, str], message: str) -> None:
    with pytest.raises(ConfigError) as raised:
        GatewayConfig.load(flags, {}, None)
    assert message in str(raised.value)


@pytest.mark.parametrize(
    "flags",
    [
        {"workers": "4", "ops": "127.0.0.1:9", "http": "127.0.0.1:13"},
        {"workers": "4", "ops": "127.0.0.1:9", "http": "127.0.0.1:8"},
        {"workers": "1", "ops": "127.0.0.1:9", "http": "127.0.0.1:10"},
        {"workers": "4", "ops": "127.0.0.2:9", "http": "127.0.0.1:10"},
        {"workers": "2", "ops": "127.0.0.1:65534"},
        {"workers": "64", "ops": "127.0.0.1:0", "http": "127.0.0.1:0"},
        {"workers": "0064"},
        {"http": "0.0.0.0:9", "allow-unauthenticated": "true"},
    ],
)
def test_accepts_valid_settings(flags: dict[str, str]) -> None:
    GatewayConfig.load(flags, {}, None)


@pytest.mark.parametrize("token", ["sec ret", "secret\n", "\tsecret", "sécret", "sec\x00ret"])
def test_invalid_token_is_not_leaked_in_error(token: str) -> None:
    """A token read from a file often ends in a newline. The error is logged, so it must not leak the token."""
    with pytest.raises(ConfigError, match=r"token \(environment DURABLE_STREAMS_TOKEN\): must be printable") as raised:
        load(environ={"DURABLE_STREAMS_TOKEN": token})
    assert "cret" not in str(raised.value)
    assert load(environ={"DURABLE_STREAMS_TOKEN": "abc.DEF-123_~+/="}).token == "abc.DEF-123_~+/="


def test_token_of_wrong_type_is_not_leaked_in_error() -> None:
    with pytest.raises(ConfigError, match=r"token \(file gateway.toml\): must be a string") as raised:
        load('token = ["secret"]')
    assert "secret" not in str(raised.value)


def test_rejects_node_config_file() -> None:
    with pytest.raises(ConfigError, match=r"file gateway.toml: unknown setting 'node'"):
        load('node = "n1"')
