"""The programs that use the official clients as an application would.

To add a JavaScript client, write a module that passes a writer and a reader to ``run`` in ``runner.mjs``, and add a row
to ``CLIENTS``. A program in another language implements the commands that ``runner.mjs`` describes.
"""

from dataclasses import dataclass, replace
from pathlib import Path

from tests.support import npm

HERE = Path(__file__).parent
INTEROP = HERE.parents[1]


@dataclass(frozen=True)
class Client:
    """A client program. In the templates, ``{}`` stands for the name of a stream or document."""

    name: str
    program: str
    npm_project: Path = npm.JS_PACKAGE
    url_template: str = "/v1/stream/{}"
    stream_template: str = "{}"
    """The path of the stream on the server, which determines its shard."""
    content_type: str = "application/json"


AI_SDK = Client("ai-sdk", "ai_sdk.mjs", INTEROP / "ai_sdk")
TANSTACK_AI = Client("tanstack-ai", "tanstack_ai.mjs", INTEROP / "ai_frontends")
YJS = Client(
    "yjs",
    "yjs.mjs",
    url_template="/v1/yjs/failover/docs/{}",
    stream_template="__ds/yjs/failover/{}",
    content_type="application/octet-stream",
)
CLIENTS = (
    Client("append", "append.mjs"),
    Client("producer", "producer.mjs"),
    AI_SDK,
    TANSTACK_AI,
    Client("stream-db", "stream_db.mjs"),
    YJS,
    Client("python", "python_client.py"),
)
PROTECTED_AI_SDK = replace(AI_SDK, name="protected-ai-sdk", program="protected_ai_sdk.mjs")
"""A backend with ``protectAnswer``, and a page that reads directly from the cluster."""
PACED_PRODUCER = Client("paced-producer", "paced_producer.mjs")
"""A producer that writes one event of 4 kB per second, so that a small machine can run a hundred."""
WORKAROUNDS = (
    Client("retrying-producer", "retrying_producer.mjs"),
    replace(YJS, name="yjs-session", program="yjs_session.mjs"),
)
"""Official clients with the additions from docs/guides/failover.md, which survive the loss of their own connection."""
