"""Node settings: source precedence, value parsing and validation."""

import re
from collections.abc import Mapping
from dataclasses import replace

import pytest

from durable_streams_cluster.common.errors import ConfigError
from durable_streams_cluster.common.ids import NodeId
from durable_streams_cluster.common.limits import BATCH_SLACK_BYTES, MAX_BATCH_BYTES, MAX_INFLIGHT_BYTES, MIB, Limits
from durable_streams_cluster.config.environment import unknown_env_warnings
from durable_streams_cluster.config.node import Config, InitialMember
from durable_streams_cluster.config.prefix_policies import parse_policies
from durable_streams_cluster.config.schema import Address, parse_address
from durable_streams_cluster.config.value_types import parse_duration
from durable_streams_common.parsing import parse_size


def load(
    flags: Mapping[str, str] | None = None, environ: Mapping[str, str] | None = None, file: str | None = None
) -> Config:
    return Config.load(flags or {}, environ or {}, file, "node.toml")


def test_defaults() -> None:
    config = load()
    assert config.data_dir == "./data"
    assert [str(getattr(config.listen, name)) for name in ("http", "grpc", "peer", "ops")] == [
        f"127.0.0.1:{port}" for port in (4437, 4438, 4439, 4440)
    ]
    assert (config.node, config.advertise, config.public_url) == ("n1", "127.0.0.1", None)
    assert (config.initial_cluster, config.join, config.in_memory, config.allow_unauthenticated) == (
        (),
        (),
        False,
        False,
    )
    assert (config.log.format, config.log.level) == ("text", "info")
    assert config.limits == Limits()
    assert config.warnings == ()


@pytest.mark.parametrize(
    ("flags", "environ", "file", "node", "expected_source"),
    [
        ({}, {}, None, "n1", "default"),
        ({}, {}, 'node = "f"', "f", "file node.toml"),
        ({}, {"DURABLE_STREAMS_NODE": "e"}, 'node = "f"', "e", "environment DURABLE_STREAMS_NODE"),
        ({"node": "g"}, {"DURABLE_STREAMS_NODE": "e"}, 'node = "f"', "g", "flag --node"),
        ({}, {"DURABLE_STREAMS_NODE": ""}, 'node = "f"', "f", "file node.toml"),
    ],
)
def test_precedence(
    flags: dict[str, str], environ: dict[str, str], file: str | None, node: str, expected_source: str
) -> None:
    config = load(flags, environ, file)
    assert (config.node, config.values.source("node")) == (node, expected_source)


def test_flag_environment_and_file_are_equivalent() -> None:
    for setting in Config.settings().values():
        text = {"switch": "true", "duration": "7s", "size": "4MiB"}.get(setting.type.kind, setting.default)
        text = "1GiB" if setting.key == "memory-budget" else text
        if not text:
            continue
        section, _, name = setting.key.rpartition(".")
        quoted = text if setting.type.kind == "switch" else f'"{text}"'
        file = f"[{section}]\n{name} = {quoted}" if section else f"{name} = {quoted}"
        loaded = [load({setting.key: text}), load({}, {setting.env: text}), load({}, {}, file)]
        first, *others = [(config.limits, config.listen, config.log, config.in_memory) for config in loaded]
        assert all(other == first for other in others), setting.key


def test_prefixes_accept_toml_tables_and_text() -> None:
    text = "logs/ retain-age=7d retain-bytes=1GiB, * ttl=30d"
    file = '[prefixes."logs/"]\nretain-age = "7d"\nretain-bytes = "1GiB"\n[prefixes."*"]\nttl = "30d"\n'
    configs = [
        load({"prefixes": text}),
        load({}, {"DURABLE_STREAMS_PREFIXES": text}),
        load({}, {}, file),
        load({}, {}, f'prefixes = "{text}"'),
    ]
    assert [config.policies for config in configs] == [parse_policies(text)] * 4
    assert load({}, {}, configs[2].values.to_toml()).policies == configs[2].policies


def test_env_names_do_not_collide_with_service_links() -> None:
    for setting in Config.settings().values():
        assert not setting.env.endswith("_PORT")
        assert "_SERVICE_" not in setting.env


# --- Unknown settings.


@pytest.mark.parametrize(
    ("flags", "file", "message"),
    [
        ({"htpp": "x"}, None, "flag --htpp: unknown setting 'htpp'; did you mean 'http'?"),
        ({"zzz": "x"}, None, "flag --zzz: unknown setting 'zzz'"),
        ({}, 'data_dir = "x"', "file node.toml: unknown setting 'data_dir'; did you mean 'data-dir'?"),
        ({}, "[log]\nfromat = 'json'", "file node.toml: unknown setting 'log.fromat'; did you mean 'log.format'?"),
        ({}, "log = 'json'", "file node.toml: unknown setting 'log'"),
        ({}, "port = 1", "file node.toml: unknown setting 'port'"),
    ],
)
def test_unknown_flags_and_keys_are_errors(flags: dict[str, str], file: str | None, message: str) -> None:
    with pytest.raises(ConfigError, match="^" + re.escape(message)):
        load(flags, {}, file)


def test_postgres_dsn_is_a_known_variable() -> None:
    assert unknown_env_warnings({"DURABLE_STREAMS_POSTGRES_DSN": "postgresql:///app"}) == ()


def test_unknown_environment_gives_one_warning() -> None:
    environ = {"DURABLE_STREAMS_HTPP": "1", "DURABLE_STREAMS_ZZZZZZZZ": "2", "HOME": "/", "DURABLE_STREAMS_TOKEN": "s"}
    assert unknown_env_warnings(environ) == (
        "ignored unknown environment variables: DURABLE_STREAMS_HTPP (did you mean DURABLE_STREAMS_HTTP?), "
        "DURABLE_STREAMS_ZZZZZZZZ",
    )


@pytest.mark.parametrize("service", ["", "_GATEWAY", "_HTTP", "_MY_2ND"])
def test_ignores_kubernetes_service_links(service: str) -> None:
    name = "DURABLE_STREAMS" + service
    links = {
        f"{name}_SERVICE_HOST": "10.0.0.1",
        f"{name}_SERVICE_PORT": "4437",
        f"{name}_SERVICE_PORT_HTTP": "4437",
        f"{name}_PORT": "tcp://10.0.0.1:4437",
        f"{name}_PORT_4437_TCP": "tcp://10.0.0.1:4437",
        f"{name}_PORT_4437_TCP_PROTO": "tcp",
        f"{name}_PORT_4437_TCP_PORT": "4437",
        f"{name}_PORT_4437_TCP_ADDR": "10.0.0.1",
    }
    assert load({}, links) == load()
    assert unknown_env_warnings(links) == ()


def test_warns_about_user_set_port_variable() -> None:
    (warning,) = unknown_env_warnings({"DURABLE_STREAMS_PORT": "8080"})
    assert "DURABLE_STREAMS_PORT" in warning


# --- Values.


@pytest.mark.parametrize(
    ("text", "seconds"),
    [("500ms", 0.5), ("30s", 30), ("2m", 120), ("1h", 3600), ("1.5s", 1.5), ("24h", 86400), ("1d", 86400)],
)
def test_durations(text: str, seconds: float) -> None:
    assert parse_duration(text) == seconds


@pytest.mark.parametrize(("text", "seconds"), [("1.1h", 3960), ("4.1m", 246), ("0.7d", 60_480), ("9ms", 0.009)])
def test_duration_has_no_rounding_error(text: str, seconds: float) -> None:
    assert parse_duration(text) == seconds


@pytest.mark.parametrize(
    "text", ["", "30", "s", "-1s", "0s", "2d", "30 s", "1m30s", "25h", "٣s", "1e3s", "nans", "30s\n"]
)
def test_rejects_invalid_durations(text: str) -> None:
    with pytest.raises(ValueError, match=r"duration|zero"):
        parse_duration(text)


@pytest.mark.parametrize(
    ("text", "size"),
    [("1", 1), ("16MiB", 16 * MIB), ("1GB", 10**9), ("3KB", 3000), ("2KiB", 2048), ("7B", 7), ("1 GiB", 2**30)],
)
def test_sizes(text: str, size: int) -> None:
    assert parse_size(text) == size


@pytest.mark.parametrize("text", ["", "0", "0MiB", "-1", "1.5GiB", "16M", "16mib", "MiB", "1PiB", "1 2"])
def test_rejects_invalid_sizes(text: str) -> None:
    with pytest.raises(ValueError, match=r"size|zero"):
        parse_size(text)


@pytest.mark.parametrize(
    ("text", "address"),
    [
        ("127.0.0.1:4437", Address("127.0.0.1", 4437)),
        ("[::1]:0", Address("::1", 0)),
        ("[fe80::1%eth0]:1", Address("fe80::1%eth0", 1)),
        ("localhost:65535", Address("localhost", 65535)),
        ("n1.peers.ns.svc.cluster.local.:1", Address("n1.peers.ns.svc.cluster.local.", 1)),
    ],
)
def test_addresses(text: str, address: Address) -> None:
    assert parse_address(text) == address
    assert str(address) == text


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("4437", "is not HOST:PORT"),
        ("host", "is not HOST:PORT"),
        ("host:", "is not HOST:PORT"),
        ("host:65536", "is not HOST:PORT"),
        ("host:+1", "is not HOST:PORT"),
        ("host:\u0661", "is not HOST:PORT"),
        (":4437", "0.0.0.0:4437 for every interface"),
        ("::1:4437", "in brackets, like [::1]:4437"),
        ("[::1:4437", "in brackets"),
        ("[127.0.0.1]:1", "in brackets|is not"),
        ("*:4437", "is not a host name"),
        ("-a:1", "is not a host name"),
        ("a_b c:1", "is not a host name"),
        ("0:1", "is not a host name"),
        ("127.1:1", "is not a host name"),
        ("0x7f000001:1", "is not a host name"),
        ("256.0.0.1:1", "is not a host name"),
        ("http://a:1", "brackets"),
    ],
)
def test_rejects_invalid_addresses(text: str, message: str) -> None:
    with pytest.raises(ValueError, match=message if "|" in message else re.escape(message)):
        parse_address(text)


@pytest.mark.parametrize(
    ("host", "loopback", "wildcard"),
    [
        ("127.9.9.9", True, False),
        ("::1", True, False),
        ("LOCALHOST", True, False),
        ("::ffff:127.0.0.1", True, False),
        ("0.0.0.0", False, True),
        ("::", False, True),
        ("::ffff:0.0.0.0", False, True),
        ("10.0.0.1", False, False),
        ("localhost.example.com", False, False),
    ],
)
def test_classifies_loopback_and_wildcard_addresses(host: str, loopback: bool, wildcard: bool) -> None:
    assert (Address(host, 1).is_loopback, Address(host, 1).is_wildcard) == (loopback, wildcard)


# --- Validation. Every error names the setting and its source.

SIZE_TYPES = 'an integer number of bytes or a string like "16MiB"'
UNAUTHENTICATED = {"allow-unauthenticated": "true"}


@pytest.mark.parametrize(
    ("flags", "message"),
    [
        ({"http": "4437"}, "http (flag --http): '4437' is not HOST:PORT"),
        ({"http": "0.0.0.0:1"}, "http (flag --http): 0.0.0.0:1 can be reached by other machines"),
        ({"ops": "example.com:1"}, "ops (flag --ops): example.com:1 can be reached by other machines"),
        ({"cors-origins": "https://a/b"}, "cors-origins (flag --cors-origins): 'https://a/b' is not an origin"),
        ({"tls.cert": "a"}, "tls.key (default): is required: TLS needs both tls.cert and tls.key"),
        ({"tls.client-ca": "a"}, "tls.cert (default): is required"),
        ({"tls.peer-cert": "a", "tls.peer-key": "b"}, "tls.peer-ca (default): is required"),
        (
            {"auth-file": "a", "peer": "0.0.0.0:1"},
            "peer (flag --peer): 0.0.0.0:1 can be reached by other",
        ),
        ({"http": "127.0.0.1:4438"}, "grpc (default): 127.0.0.1:4438 is already used by http"),
        (UNAUTHENTICATED | {"peer": "0.0.0.0:1"}, "advertise (default): is required, because peer listens on every"),
        (UNAUTHENTICATED | {"grpc": "[::]:1"}, "advertise (default): is required, because grpc listens on every"),
        ({"advertise": "0.0.0.0"}, "advertise (flag --advertise): 0.0.0.0 is a wildcard"),
        ({"advertise": "a:1"}, "advertise (flag --advertise): 'a:1' is not a host name"),
        ({"in-memory": "maybe"}, "in-memory (flag --in-memory): 'maybe' is not true or false"),
        ({"node": "a b"}, "node (flag --node): 'a b' is not a node name"),
        ({"data-dir": "a\nready http=evil"}, "data-dir (flag --data-dir): 'a\\nready http=evil' has control"),
        ({"public-url": "ftp://a"}, "public-url (flag --public-url): 'ftp://a' is not http(s)://"),
        ({"public-url": "http://u:p@a"}, "public-url (flag --public-url): 'http://u:p@a' is not http(s)://"),
        ({"public-url": "http://a:99999"}, "public-url (flag --public-url): "),
        ({"public-url": "http://a/b c"}, "public-url (flag --public-url): 'http://a/b c' has a character"),
        ({"public-url": "http://a/é"}, "public-url (flag --public-url): 'http://a/é' has a character"),
        ({"public-url": 'http://a/"b"'}, "public-url (flag --public-url): "),
        ({"log.level": "loud"}, "log.level (flag --log.level): 'loud' is not one of debug, info"),
        ({"initial-cluster": "a:1"}, "initial-cluster (flag --initial-cluster): 'a:1' is not NAME=HOST"),
        ({"initial-cluster": "n1=a:1,n1=b:1"}, "initial-cluster (flag --initial-cluster): 'n1=b:1' repeats"),
        (
            {"initial-cluster": "n2=a:1"},
            "initial-cluster (flag --initial-cluster): must include this node, n1 (--node), but lists only n2",
        ),
        ({"join": "a:1", "initial-cluster": "n1=a:1"}, "join (flag --join): cannot be combined with --initial-cluster"),
        ({"shards": "0"}, "shards (flag --shards): '0' is not a number from 1 to 256"),
        ({"shard": "1"}, "shard (flag --shard): 1 must be below --shards, which is 1"),
        ({"shards": "2", "in-memory": "true"}, "shards (flag --shards): --in-memory supports only one shard"),
        ({"shards": "2", "shard": "1"}, "directory (default): is required for shard 1"),
        ({"directory": "a:1"}, "directory (flag --directory): applies only to a sharded deployment"),
        ({"join": "a:1", "in-memory": "true"}, "join (flag --join): --in-memory supports only a single node"),
        (
            {"initial-cluster": "n1=a:1,n2=b:1", "in-memory": "true"},
            "initial-cluster (flag --initial-cluster): --in-memory supports only a single node",
        ),
        (
            {"max-append-bytes": "300MiB", "memory-budget": "1GiB"},
            "max-append-bytes (flag --max-append-bytes): 314572800 bytes exceeds the maximum of 64MiB (67108864 bytes)",
        ),
        (
            {"max-append-bytes": "67108865"},
            "max-append-bytes (flag --max-append-bytes): 67108865 bytes exceeds the maximum",
        ),
        (
            {"max-append-bytes": "60MiB", "memory-budget": "100MiB"},
            "max-append-bytes (flag --max-append-bytes): 62914560 bytes exceeds the in-flight limit of 8738133 bytes; "
            "raise memory-budget (now 104857600 bytes)",
        ),
        (
            {"memory-budget": "16MiB"},
            "memory-budget (flag --memory-budget): 16777216 bytes is below the minimum of 64MiB",
        ),
        ({"sse-lifetime": "60"}, "sse-lifetime (flag --sse-lifetime): '60' is not a duration"),
    ],
)
def test_rejects_invalid_settings(flags: dict[str, str], message: str) -> None:
    with pytest.raises(ConfigError, match="^" + re.escape(message)):
        load(flags)


@pytest.mark.parametrize(
    ("file", "message"),
    [
        ("http = 4437", 'http (file node.toml): must be a string like "127.0.0.1:4437", not 4437'),
        ("[http]\nport = 1", 'http (file node.toml): must be a string like "127.0.0.1:4437", not the table {'),
        ("in-memory = 'yes'", "in-memory (file node.toml): must be true or false, without quotes, not 'yes'"),
        ("shards = true", "shards (file node.toml): must be an integer, not true"),
        ("shards = 4.5", "shards (file node.toml): must be an integer, not 4.5"),
        ("shards = [4]", "shards (file node.toml): must be an integer, not [4]"),
        ("[shards]", "shards (file node.toml): must be an integer, not the table {}"),
        ("shards = -1", "shards (file node.toml): '-1' is not a number from 1 to 256"),
        ("sse-lifetime = 30", 'sse-lifetime (file node.toml): must be a string with a unit, like "30s", not 30'),
        ("max-append-bytes = true", f"max-append-bytes (file node.toml): must be {SIZE_TYPES}, not true"),
        ("[prefixes]\na = 1", 'prefixes (file node.toml): must be tables of rules, like [prefixes."logs/"], not the'),
        ("prefixes.a.ttl = true", "prefixes (file node.toml): 'a': ttl: 'on' is not a duration"),
        ("prefixes.a.ttl = 'x'", "prefixes (file node.toml): 'a': ttl: 'x' is not a duration"),
        ("prefixes.' a'.ttl = '1s'", "prefixes (file node.toml): ' a' contains ' '; percent-encode it as %20"),
        ("prefixes.''.ttl = '1s'", "prefixes (file node.toml): prefix must not be empty; use * to match every path"),
        ("prefixes.'a%2'.ttl = '1s'", "prefixes (file node.toml): 'a%2' has a '%' that is not followed by two"),
        ("join = [1]", "join (file node.toml): must be an array of strings or a comma-separated string, not [1]"),
        ("node = ", "file node.toml: invalid TOML: "),
        ("node = 'a'\nnode = 'b'", "file node.toml: invalid TOML: "),
        ("join = " + "[" * 2_000, "file node.toml: invalid TOML: nested too deeply"),
        ("max-append-bytes = " + "9" * 5_000, "file node.toml: invalid TOML: Exceeds the limit"),
        (
            "max-append-bytes = 0x" + "f" * 5_000,
            f"max-append-bytes (file node.toml): must be {SIZE_TYPES}, not <unprintable value>",
        ),
        ("http = [" + "1," * 3_000 + "]", 'http (file node.toml): must be a string like "127.0.0.1:4437", not [1, 1,'),
        ("[prefixes.'a/']\nttl = 0x" + "f" * 5_000, "prefixes (file node.toml): must be tables"),
        ("[prefixes.'a/']\nttl.a = 1", "prefixes (file node.toml): must be tables"),
    ],
)
def test_rejects_invalid_file_values(file: str, message: str) -> None:
    with pytest.raises(ConfigError, match="^" + re.escape(message)) as raised:
        load({}, {}, file)
    assert len(str(raised.value)) < 500, "the message must not repeat the whole file"


def test_rejects_deeply_nested_file_value() -> None:
    with pytest.raises(ConfigError, match=r"file node\.toml") as raised:  # Newer Pythons fail in the TOML parser.
        load(file="log.format" + ".a" * 3_000 + " = 1")
    assert len(str(raised.value)) < 500, "the message must not repeat the whole file"


def test_file_accepts_native_values() -> None:
    file = """
        shards = 4
        shard = 0
        console = false
        max-connections = 20_000
        max-append-bytes = 1024
        join = ["a:1", "b:2"]
        proxy.max-requests = 7
        prefixes."logs/" = { event-offsets = false, validate-state-events = true, max-bytes = 10 }
    """
    flags = {"shards": "4", "shard": "0", "console": "false", "max-connections": "20000", "max-append-bytes": "1KiB"}
    flags |= {"join": "a:1,b:2", "proxy.max-requests": "7"}
    flags |= {"prefixes": "logs/ event-offsets=off validate-state-events=on max-bytes=10"}
    assert load(file=file) == load(flags) != load()


def test_accepts_single_member_initial_cluster() -> None:
    config = load({}, {}, 'initial-cluster = ["n1=10.0.0.1:4439"]')
    assert config.initial_cluster == (InitialMember(NodeId("n1"), Address("10.0.0.1", 4439)),)


def test_all_listeners_accept_ephemeral_ports() -> None:
    config = load(dict.fromkeys(("http", "grpc", "peer", "ops"), "127.0.0.1:0"))
    assert config.listen.http == config.listen.ops == Address("127.0.0.1", 0)


def test_allow_unauthenticated_permits_wildcard_listeners() -> None:
    config = load(UNAUTHENTICATED | {"http": "0.0.0.0:4437"})
    assert config.advertise == "127.0.0.1"
    config = load(UNAUTHENTICATED | {"peer": "[::]:4439", "advertise": "n1.example.com"})
    assert config.advertise == "n1.example.com"


@pytest.mark.parametrize(
    ("append", "budget", "inflight"),
    [
        ("16MiB", "512MiB", 512 * MIB // 12),
        ("64MiB", "4GiB", MAX_INFLIGHT_BYTES),
        ("1", "64MiB", 64 * MIB // 12),
        ("64MiB", "768MiB", 64 * MIB),
    ],
)
def test_inflight_limit_derives_from_memory_budget(append: str, budget: str, inflight: int) -> None:
    limits = load({"max-append-bytes": append, "memory-budget": budget}).limits
    assert limits.max_inflight_bytes == inflight


def test_inflight_limit_fits_one_write_batch() -> None:
    largest = replace(Limits(), max_inflight_bytes=MAX_INFLIGHT_BYTES)
    assert 2 * largest.max_inflight_bytes + BATCH_SLACK_BYTES <= MAX_BATCH_BYTES
    with pytest.raises(AssertionError, match="a step must fit in one write batch"):
        replace(largest, max_inflight_bytes=MAX_INFLIGHT_BYTES + 1)
    with pytest.raises(AssertionError, match="space for others"):
        replace(largest, max_append_bytes=64 * MIB + 1)


@pytest.mark.parametrize(
    ("flags", "expected"),
    [
        ({}, (1, 0, False)),
        ({"shards": "4"}, (4, 0, True)),
        ({"shards": "4", "shard": "0"}, (4, 0, False)),
        ({"shards": "4", "shard": "3", "directory": "a:1,b:1"}, (4, 3, False)),
    ],
)
def test_shard_count_without_shard_selects_the_supervisor(flags: dict[str, str], expected: object) -> None:
    config = load(flags)
    assert (config.shards, config.shard, config.is_supervisor) == expected


def test_disk_reserve_defaults_to_auto() -> None:
    assert load({}).limits.disk_reserve == 0
    assert load({}, {"DURABLE_STREAMS_DISK_RESERVE": "3GiB"}).limits.disk_reserve == 3 * 1024 * MIB
    assert load({}, {}, 'disk-reserve = "auto"').limits.disk_reserve == 0
    with pytest.raises(ConfigError, match=r"disk-reserve .* is not a size"):
        load({}, {"DURABLE_STREAMS_DISK_RESERVE": "half"})


def test_max_connections_range() -> None:
    assert load({}).limits.max_connections == Limits().max_connections
    assert load({}, {"DURABLE_STREAMS_MAX_CONNECTIONS": "64"}).limits.max_connections == 64
    for invalid in ("63", "100001", "many"):
        with pytest.raises(ConfigError, match=r"max-connections .* is not a number from 64 to 100000"):
            load({}, {}, f'max-connections = "{invalid}"')


def test_timeouts_are_copied_to_limits() -> None:
    limits = load({"long-poll-timeout": "500ms", "sse-lifetime": "2m"}).limits
    assert (limits.long_poll_timeout_s, limits.sse_lifetime_s) == (0.5, 120)


# --- Output of `config check`.


def test_effective_config_round_trips() -> None:
    config = load(
        {"data-dir": 'a "quoted" \\ dir', "max-append-bytes": "1048576"},
        {"DURABLE_STREAMS_IN_MEMORY": "1", "DURABLE_STREAMS_LOG_FORMAT": "json"},
        'public-url = "https://streams.example.com/base/"\ninitial-cluster = ["n1=a:1"]',
    )
    reloaded = Config.load({}, {}, config.values.to_toml())
    for name in ("data_dir", "in_memory", "listen", "advertise", "public_url", "initial_cluster", "log", "limits"):
        assert getattr(reloaded, name) == getattr(config, name), name
    assert config.public_url == "https://streams.example.com/base"


def test_effective_config_lists_sources() -> None:
    text = load({"http": "[::1]:1"}, {"DURABLE_STREAMS_NODE": "e"}, "in-memory = true").values.to_toml()
    rows = [re.sub("  +", "  ", row) for row in text.splitlines()]
    assert 'http = "[::1]:1"  # flag --http' in rows
    assert 'node = "e"  # environment DURABLE_STREAMS_NODE' in rows
    assert "in-memory = true  # file node.toml" in rows
    assert 'ops = "127.0.0.1:4440"  # default' in rows
    assert 'advertise = "127.0.0.1"  # default: the host of --peer' in rows
    assert "# join is not set" in rows
    assert "shards = 1  # default" in rows
    assert 'cors-origins = ["auto"]  # default' in rows


# --- Settings passed from Python.


def test_arguments_are_equivalent_to_file_values() -> None:
    assert Config.from_arguments({}) == load()
    arguments = {"in-memory": True, "max-append-bytes": 2 * MIB, "sse-lifetime": "5s", "node": "e"}
    config = Config.from_arguments(arguments)
    file = 'in-memory = true\nmax-append-bytes = "2MiB"\nsse-lifetime = "5s"\nnode = "e"'
    assert config == load(file=file)
    assert config.values.source("max-append-bytes") == "argument max_append_bytes"
    assert config.values.source("data-dir") == "default"


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ({"in-memory": 1}, "in-memory (argument in_memory): must be true or false, without quotes, not 1"),
        (
            {"yjs.compaction-threshold": "100"},
            "yjs.compaction-threshold (argument yjs.compaction_threshold): '100' is below the minimum",
        ),
        ({"max-append-bytes": "lots"}, "max-append-bytes (argument max_append_bytes): 'lots' is not a size"),
        ({"node": None}, 'node (argument node): must be a string like "n1", not None'),
    ],
)
def test_rejects_invalid_argument(arguments: dict[str, object], message: str) -> None:
    with pytest.raises(ConfigError, match=re.escape(message)):
        Config.from_arguments(arguments)


@pytest.mark.parametrize(
    ("listed", "flags", "advertised"),
    [
        ("a:14439", {"advertise": "a"}, "a:4439"),
        ("other:4439", {"advertise": "a"}, "a:4439"),
        ("localhost:4439", {"advertise": "127.0.0.1"}, "127.0.0.1:4439"),
        ("127.0.0.1:14439", {}, "127.0.0.1:4439"),
    ],
)
def test_warns_if_own_entry_differs_from_advertised_address(
    listed: str, flags: dict[str, str], advertised: str
) -> None:
    (warning,) = load({"initial-cluster": f"n2=b:4439,n1={listed}", **flags}).warnings
    assert f"n1 is listed as {listed}, but it advertises {advertised}" in warning
    assert "If the node has moved" in warning


@pytest.mark.parametrize(
    ("listed", "flags"),
    [
        ("a:4439", {}),
        ("a:4439", {"advertise": "a"}),
        ("A.example.:4439", {"advertise": "a.example"}),
        ("[fd00::1]:4439", {"advertise": "fd00:0::1"}),
    ],
)
def test_does_not_warn_if_own_entry_matches_advertised_address(listed: str, flags: dict[str, str]) -> None:
    assert load({"initial-cluster": f"n2=b:5439,n1={listed}", **flags}).warnings == ()


@pytest.mark.parametrize(
    ("flags", "has_warning"),
    [
        ({}, False),
        ({"cors-origins": "*"}, True),
        ({"auth-file": "auth.toml"}, True),
        ({"auth-file": "auth.toml", "cors-origins": "https://a.test"}, False),
    ],
)
def test_warns_if_public_listener_accepts_any_website(flags, has_warning) -> None:
    config = load({"http": "0.0.0.0:4437", "allow-unauthenticated": "true", **flags})
    assert any("any website" in warning for warning in config.warnings) == has_warning
