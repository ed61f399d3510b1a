"""Durable State: a live, in-memory database of the rows in a JSON stream. Requires the ``[state]`` extra.

::

    from durable_streams_client.state import Collection, StateSchema, StreamDB

    class Room(StateSchema):
        users = Collection("user", User, key="id")

    async with StreamDB(client.stream("room/1"), Room) as db:
        ...
"""

from importlib.util import find_spec

if find_spec("msgspec") is None:
    raise ImportError("Durable State requires msgspec: pip install 'durable-streams-cluster[state]'")

from durable_streams_client.errors import InvalidRowError, TxidNotObservedError
from durable_streams_client.state.db import StreamDB
from durable_streams_client.state.events import RESET, Change, Control, Malformed, Message, parse_events
from durable_streams_client.state.materialize import MaterializedState
from durable_streams_client.state.rows import Index, RowChange, Rows
from durable_streams_client.state.schema import Collection, StateSchema

__all__ = [
    "RESET",
    "Change",
    "Collection",
    "Control",
    "Index",
    "InvalidRowError",
    "Malformed",
    "MaterializedState",
    "Message",
    "RowChange",
    "Rows",
    "StateSchema",
    "StreamDB",
    "TxidNotObservedError",
    "parse_events",
]
