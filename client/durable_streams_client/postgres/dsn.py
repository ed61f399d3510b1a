"""Connections to PostgreSQL whose errors never contain the password.

libpq never prints a value that it has parsed as the password. It does quote a DSN that it cannot parse, and it quotes
the host, port, user and database, which hold part of the password if the DSN lacks an escape or a separator. This
module rejects such DSNs with messages that repeat nothing from them.
"""

import contextlib
import re
from typing import Any

import psycopg
from psycopg.conninfo import conninfo_to_dict

_DEFAULTS = {
    "connect_timeout": "10",
    # Detect a server that has vanished within 30 seconds.
    "keepalives_idle": "10",
    "keepalives_interval": "5",
    "keepalives_count": "4",
    "tcp_user_timeout": "30000",
}
_SECRET_KEYWORDS = ("password", "sslpassword")
_URL_SCHEMES = ("postgresql://", "postgres://")
_UNAMBIGUOUS_URL = re.compile(r"[a-z]+://(?:[^@/]*@)?+[^@?]*(?:\?.*)?", re.DOTALL)
"""A URL without a second ``@``, and without an ``@`` after a ``/``, except in its query."""
_CREDENTIALS = re.compile(r"://|password\s*=", re.IGNORECASE)


def parse(dsn: str) -> dict[str, str]:
    """Return the libpq parameters of a URL or a ``keyword=value`` string. Raises ValueError if it is malformed."""
    parameters: dict[str, str] | None = None
    # Raising outside the handler keeps libpq's message out of ``__context__``.
    with contextlib.suppress(psycopg.Error, ValueError):
        parameters = {name: str(value) for name, value in conninfo_to_dict(dsn).items()}
    if parameters is None:
        problem = "expected postgresql://USER:PASSWORD@HOST:PORT/DATABASE or 'host=HOST user=USER dbname=DATABASE'"
    elif dsn.startswith(_URL_SCHEMES) and not _UNAMBIGUOUS_URL.fullmatch(dsn):
        problem = "the URL has an '@' in its host or database name"
    elif not re.fullmatch(r"[0-9,]*", parameters.get("port", "")):
        problem = "the port is not a number"
    elif any(_CREDENTIALS.search(value) for name, value in parameters.items() if name not in _SECRET_KEYWORDS):
        problem = "one parameter contains another; separate parameters with spaces, and write an empty value as ''"
    else:
        return parameters
    raise ValueError(
        f"invalid DSN (not shown, because it may contain a password): {problem}. In a URL, percent-encode special "
        "characters in the user name and password, such as %40 for @, %2F for / and %25 for %"
    )


async def connect(dsn: str, **parameters: str) -> psycopg.AsyncConnection[tuple[Any, ...]]:
    """Open a connection in autocommit mode. The libpq ``parameters`` override the DSN.

    Raises:
        ValueError: The DSN is malformed.
        psycopg.OperationalError: The server is unreachable or rejects the connection.
    """
    merged: dict[str, Any] = _DEFAULTS | parse(dsn) | parameters
    return await psycopg.AsyncConnection.connect(autocommit=True, prepare_threshold=None, **merged)
