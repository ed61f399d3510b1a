"""An experimental LangGraph checkpointer that stores each thread in one stream.

Modules:
    saver: LangGraph's interface, blocking and asynchronous, and the serialization of values.
    serializer: The default serializer, which loads only data.
    runs: The boundaries of a graph's run.
    threads: The checkpoints and pending writes of a thread, as entries of an ordered map.
    stream_map: The ordered map, stored in a log.
    record_log: The log of records in a stream, and its cache.
"""

try:
    from durable_streams_client.integrations.langgraph.saver import DurableStreamsSaver
    from durable_streams_client.integrations.langgraph.serializer import DataSerializer
except ModuleNotFoundError as error:
    raise ImportError(
        f"the LangGraph checkpointer requires {error.name}: pip install 'durable-streams-cluster[langgraph]'"
    ) from error

__all__ = ["DataSerializer", "DurableStreamsSaver"]
