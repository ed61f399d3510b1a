"""The settings reference: node and gateway settings, prefix policies, the auth file and environment variables."""

from collections.abc import Iterable, Iterator

import msgspec.inspect

from durable_streams_cluster.auth import policy
from durable_streams_cluster.config import prefix_policies
from durable_streams_cluster.config.environment import CLIENT_ENV
from durable_streams_cluster.config.gateway import GatewayConfig
from durable_streams_cluster.config.node import Config
from durable_streams_cluster.config.schema import Setting
from tools.docs.reference.markdown import code, from_plain, join, paragraphs, table
from tools.docs.reference.source import describe


def blocks() -> dict[str, str]:
    """Return the generated blocks of ``settings.md``."""
    node = Config.settings().values()
    gateway = GatewayConfig.settings().values()
    groups = dict.fromkeys(setting.group for setting in node)
    shared = ", ".join(code(setting.key) for setting in gateway if setting in node)
    return {
        "node": join(
            f"### {group.capitalize()}\n\n{_settings_table(s for s in node if s.group == group)}" for group in groups
        ),
        "gateway": join(
            [
                _settings_table(setting for setting in gateway if setting not in node),
                paragraphs(f"A gateway also has these node settings, with the same defaults: {shared}."),
            ]
        ),
        "prefix-rules": _described_table("Rule", "prefix-rules", prefix_policies._RULES),
        "auth-file": _described_table("Key", "auth-file", _keys(msgspec.inspect.type_info(policy._File))),
        "environment": _described_table("Variable", "environment", CLIENT_ENV),
    }


def _settings_table(settings: Iterable[Setting]) -> str:
    return table(["Setting, flag and variable", "Default", "Description"], map(_settings_row, settings))


def _settings_row(setting: Setting) -> list[str]:
    names = [f"**{code(setting.key)}**", *([code(f"--{setting.key}")] if setting.has_flag else []), code(setting.env)]
    value = code(setting.type.metavar)
    return ["<br>".join(names), code(setting.default) or "unset", f"{value}: {from_plain(setting.help)}"]


def _described_table(title: str, section: str, keys: Iterable[str]) -> str:
    return table([title, "Description"], ([code(key), text] for key, text in describe(section, keys).items()))


def _keys(info: msgspec.inspect.Type, path: str = "") -> Iterator[str]:
    """Yield the dotted keys of a TOML schema. Only the top-level ``limits`` table is expanded; the others equal it."""
    match info:
        case msgspec.inspect.StructType() if not path.endswith(".limits"):
            for field in info.fields:
                yield from _keys(field.type, f"{path}.{field.encode_name}".lstrip("."))
        case msgspec.inspect.UnionType():
            for member in info.types:
                yield from _keys(member, path)
        case msgspec.inspect.VarTupleType():
            yield from _keys(info.item_type, path)
        case msgspec.inspect.NoneType():
            pass
        case _:
            yield path
