"""Tests that compaction does not make Tiptap editors change a document.

Keep ``@tiptap/y-tiptap`` at 3.0.9. That version deletes invalid nodes, whereas 3.0.10 only stops rendering.

``TIPTAP_DOCUMENTS`` sets the number of documents (default 100), and ``TIPTAP_SEED`` the seed (default 1).
"""

import asyncio
import json
import os
import queue
import subprocess
from pathlib import Path
from random import Random

import httpx
import pytest

from durable_streams_cluster.common.limits import KIB
from durable_streams_cluster.features.yjs.paths import Document
from durable_streams_cluster.streams import offsets
from tests.cluster.features.yjs.harness import COMPACTION_THRESHOLD_BYTES, DOCS_PATH, CompactingServer
from tests.e2e import chromium
from tests.e2e.devtools import running_browser
from tests.support import npm
from tests.support.server_process import Server, running, wait_until

pytestmark = pytest.mark.nightly(part="browser")

HERE = Path(__file__).parent
DOCUMENTS = int(os.environ.get("TIPTAP_DOCUMENTS", "100"))
SEED = int(os.environ.get("TIPTAP_SEED", "1"))
SEGMENT_BYTES = 512 * KIB
"""The server's ``max-append-bytes``. It also limits a segment, so the larger documents have several."""


def bundle_editors() -> str:
    """Return ``editors.mjs`` and its dependencies as one script."""
    esbuild = npm.packages(HERE) / "node_modules" / ".bin" / "esbuild"
    with npm.workspace(HERE / "editors.mjs", project=HERE) as folder:
        command = [str(esbuild), "editors.mjs", "--bundle", "--log-level=warning"]
        return subprocess.check_output(command, cwd=folder, env=npm.environment(), text=True, timeout=120)


def wait_for_compaction(server: Server, name: str) -> None:
    """Wait until the document has been compacted, and its remaining updates are too few for another compaction."""
    response = httpx.head(f"{server.url}{DOCS_PATH}{name}")
    tail = offsets.parse(response.headers["stream-next-offset"]).position
    path = json.dumps(Document("test", name).log_path)

    def is_compacted() -> bool:
        assert server.process is not None
        *lines, _ = server.process.stderr.split("\n")  # The last line may be incomplete.
        compactions = [json.loads(line) for line in lines if "compacted document" in line and path in line]
        return any(
            tail - compaction["bytes_before"] < max(COMPACTION_THRESHOLD_BYTES, compaction["bytes_after"] // 2)
            for compaction in compactions
        )

    wait_until(is_compacted, f"document {name} was not compacted")


async def test_editors_end_with_the_authors_document(tmp_path: Path) -> None:
    """Regression: an editor received half of a transaction, and deleted the incomplete table cell for everyone."""
    rng = Random(SEED)
    script = bundle_editors()
    server = CompactingServer(tmp_path / "server", max_append_bytes=str(SEGMENT_BYTES), log_format="json")
    failures = {}
    with running(server), chromium.serve_pages(queue.SimpleQueue()) as origin:
        async with running_browser(tmp_path) as browser:
            tab = await browser.open_tab(f"{origin}/blank.html")
            await tab.wait_until(f"location.origin === {json.dumps(origin)} && document.body")
            await tab.evaluate(script)
            for number in range(DOCUMENTS):
                name = f"document-{number}"
                options = {
                    "url": server.stream(""),
                    "name": name,
                    "seed": rng.getrandbits(32),
                    "bytes": rng.randrange(10 * KIB, 3 * SEGMENT_BYTES),
                    "fault": rng.choice(["lag", "offline"]),
                }
                await tab.evaluate(f"writeDocument({json.dumps(options)}).then((result) => {{ window.run = result }})")
                await asyncio.to_thread(wait_for_compaction, server, name)
                differences = await tab.evaluate("run.catchUp()")
                if any(differences.values()):
                    failures[name] = options | differences
    assert not failures, f"{len(failures)} of {DOCUMENTS} documents failed: {failures}"
