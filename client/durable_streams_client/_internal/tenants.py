"""The tenant that a stream belongs to."""

from durable_streams_proto.scopes import TENANTS_PREFIX


def find_tenant(path: str) -> str | None:
    """Return NAME for a path or prefix under ``tenants/NAME/``, and None for any other."""
    if not path.startswith(TENANTS_PREFIX):
        return None
    name, slash, _ = path.removeprefix(TENANTS_PREFIX).partition("/")
    return name if slash else None
