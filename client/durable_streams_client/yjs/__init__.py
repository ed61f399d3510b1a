"""Collaborative Yjs documents for Python programs, based on pycrdt. Requires the ``[yjs]`` extra.

::

    from pycrdt import Doc, Text
    from durable_streams_client.yjs import YjsProvider

    doc = Doc()
    notes = doc.get("notes", type=Text)
    async with YjsProvider(doc, "http://127.0.0.1:4437/v1/yjs/demo", "plan") as provider:
        await provider.wait_synced()
        notes += "From an agent. "

Browsers join with ``@durable-streams/y-durable-streams``, using the same base URL and document name.
"""

from importlib.util import find_spec

if find_spec("pycrdt") is None:
    raise ImportError("Yjs support requires pycrdt: pip install 'durable-streams-cluster[yjs]'")

from durable_streams_client.yjs.document import YjsDocument
from durable_streams_client.yjs.provider import YjsProvider

__all__ = ["YjsDocument", "YjsProvider"]
