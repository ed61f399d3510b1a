"""The declaration of settings as dataclass fields, and the values that other packages share with the configuration.

Each setting is declared once, with a method of its :class:`Group`. Its flag, environment variable, TOML key, help text
and reference documentation all derive from that field.
"""

import difflib
import re
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field, fields
from typing import Any, Literal, NoReturn

from durable_streams_cluster.common.errors import ConfigError
from durable_streams_common.parsing import as_ip, split_address

ENV_PREFIX = "DURABLE_STREAMS_"
LISTENERS = ("http", "grpc", "peer", "ops")
"""A node's listeners, in the order of their default ports."""


@dataclass(frozen=True, slots=True)
class ValueType[T]:
    """The syntax of a setting's value."""

    metavar: str
    parse: Callable[[str], T]
    """Parses the text of a flag or variable. Raises ValueError with the rule that the text violates."""
    kind: Literal["text", "switch", "integer", "duration", "size", "list", "rules"] = "text"
    """Selects the TOML types that represent a value."""
    is_secret: bool = False
    """Whether the value must stay out of all output. The errors of ``parse`` must not quote it."""
    is_path: bool = False
    """Whether the value can be a local path; see ``Values.convert_paths``."""


@dataclass(frozen=True, slots=True)
class Setting:
    """The definition of one setting."""

    key: str
    type: ValueType[Any]
    default: str
    group: str
    help: str
    has_flag: bool
    """Whether it has a command-line flag. Flags are a stable interface, so there are deliberately few."""

    @property
    def env(self) -> str:
        """The environment variable's name.

        It never ends in ``_PORT`` or contains ``_SERVICE_``, to avoid collisions with variables that Kubernetes
        injects.
        """
        return ENV_PREFIX + re.sub("[-.]", "_", self.key).upper()


@dataclass(frozen=True, slots=True)
class Group:
    """A heading under which the help text and the reference list settings."""

    title: str

    def setting[T](
        self, key: str, value_type: ValueType[T], default: str, help_text: str, *, has_flag: bool = False
    ) -> T:
        """Declare a dataclass field that holds a setting. ``default`` is written as in a flag; empty means unset."""
        metadata = {"setting": Setting(key, value_type, default, self.title, help_text, has_flag)}
        return field(default=value_type.parse(default), repr=not value_type.is_secret, metadata=metadata)

    def flag[T](self, key: str, value_type: ValueType[T], default: str, help_text: str) -> T:
        """Declare a setting that also has a command-line flag."""
        return self.setting(key, value_type, default, help_text, has_flag=True)


GENERAL = Group("general")
LISTEN = Group("listeners")
CLUSTER = Group("cluster")
LIMITS = Group("limits")
GATEWAY = Group("gateway")
PROXY = Group("proxy")


def section(struct: type, convert: Callable[..., object] | None = None) -> Any:
    """Declare a dataclass field that holds the settings of another dataclass, ``struct``.

    Args:
        struct: The dataclass that declares the settings.
        convert: Gets the ``struct`` and the ``sources.Values``, checks the settings against each other, and returns the
            field's value. If None, the value is the ``struct`` itself.
    """
    return field(metadata={"section": struct, "convert": convert})


def list_settings(struct: type) -> dict[str, Setting]:
    """Return the settings that a dataclass and its sections declare, by key. Inherited settings come last."""
    settings: dict[str, Setting] = {}
    metadata = {attribute.name: attribute.metadata for attribute in fields(struct)}
    for name in dict.fromkeys([*struct.__annotations__, *metadata]):
        if declared := metadata[name].get("setting"):
            settings[declared.key] = declared
        elif inner := metadata[name].get("section"):
            settings |= list_settings(inner)
    return settings


def reject_unknown_key(key: str, source: str, valid_keys: Iterable[str]) -> NoReturn:
    """Raise ConfigError for an unknown setting, suggesting the closest valid name."""
    matches = difflib.get_close_matches(key.replace("_", "-"), list(valid_keys), n=1)
    hint = f"; did you mean {matches[0]!r}?" if matches else ""
    raise ConfigError(f"{source}: unknown setting {key!r}{hint}")


@dataclass(frozen=True, slots=True)
class Address:
    """A host (IPv6 without brackets) and a port. Port 0 requests an ephemeral port."""

    host: str
    port: int

    def __str__(self) -> str:
        return f"[{self.host}]:{self.port}" if ":" in self.host else f"{self.host}:{self.port}"

    @property
    def is_wildcard(self) -> bool:
        """Whether the host means all interfaces, and so cannot be dialed."""
        ip = as_ip(self.host)
        return ip is not None and ip.is_unspecified

    @property
    def is_loopback(self) -> bool:
        """Whether the host is a loopback address or ``localhost``. Other names may resolve to anything."""
        ip = as_ip(self.host)
        return self.host.lower() == "localhost" if ip is None else ip.is_loopback


@dataclass(frozen=True, slots=True)
class TlsFiles:
    """Paths of the PEM files for one kind of listener."""

    certificate: str
    key: str
    ca: str | None
    """CA for verifying the remote side's certificate. None means that no certificate is required."""


def parse_address(text: str) -> Address:
    """Parse ``HOST:PORT`` or ``[IPv6]:PORT``. Raises ValueError."""
    return Address(*split_address(text))
