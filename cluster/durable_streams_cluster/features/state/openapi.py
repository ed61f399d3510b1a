"""The description of the ``state`` read view."""

from durable_streams_cluster.http_api.openapi.model import Section

SECTION = Section(
    views={"state": "one event for each row of a Durable State stream, as of `offset` or else as of the tail."}
)
