"""Detection of ``DURABLE_STREAMS_*`` environment variables that no command reads."""

import difflib
import re
from collections.abc import Mapping

from durable_streams_cluster.config.gateway import GatewayConfig
from durable_streams_cluster.config.node import Config
from durable_streams_cluster.config.schema import ENV_PREFIX

CLIENT_ENV = tuple(ENV_PREFIX + name for name in ("CONFIG", "TARGET", "TOKEN", "CA", "CERT", "KEY", "POSTGRES_DSN"))
"""Recognized variables that are not server settings: the config file path, and those of the client commands."""

# With enableServiceLinks, Kubernetes injects these variables for every Service in the namespace whose name starts with
# durable-streams. A plain ..._PORT counts only if its value is a URL: DURABLE_STREAMS_PORT=8080 is a user's mistake and
# deserves a warning.
_SERVICE_LINK = re.compile(
    r"DURABLE_STREAMS_(\w+_)?(SERVICE_(HOST|PORT(_\w+)?)|PORT_\d+_(TCP|UDP|SCTP)(_(PROTO|PORT|ADDR))?)"
)
_SERVICE_LINK_URL = re.compile(r"(tcp|udp|sctp)://")


def is_service_link(name: str, value: str) -> bool:
    """Return whether Kubernetes injected this variable for a Service named ``durable-streams...``."""
    if name.endswith("_PORT") and _SERVICE_LINK_URL.match(value):
        return True
    return _SERVICE_LINK.fullmatch(name) is not None


def unknown_env_warnings(environ: Mapping[str, str]) -> tuple[str, ...]:
    """Return one warning that lists unknown ``DURABLE_STREAMS_*`` variables, if there are any.

    They are not errors, because other software may share the prefix.
    """
    settings = Config.settings() | GatewayConfig.settings()
    valid_names = [*(setting.env for setting in settings.values()), *CLIENT_ENV]
    unknown = [
        name
        for name, value in environ.items()
        if name.startswith(ENV_PREFIX) and name not in valid_names and not is_service_link(name, value)
    ]
    if not unknown:
        return ()
    hints = []
    for name in sorted(unknown):
        # Compare without the common prefix, which would make all names look similar.
        matches = difflib.get_close_matches(
            name[len(ENV_PREFIX) :], [other[len(ENV_PREFIX) :] for other in valid_names], n=1
        )
        hints.append(f"{name} (did you mean {ENV_PREFIX}{matches[0]}?)" if matches else name)
    return ("ignored unknown environment variables: " + ", ".join(hints),)
