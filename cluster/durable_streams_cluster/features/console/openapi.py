"""The description of the ``appends`` read view."""

from durable_streams_cluster.http_api.openapi.model import Section

SECTION = Section(views={"appends": "the offsets, time and message count of each append after `offset`."})
