"""Tests of update merging and validation against documents that the JavaScript Yjs library generates.

``YJS_DOCUMENTS`` sets the number of documents (default 60; use 5000 for a long run), and ``YJS_SEED`` the seed.
"""

import json
import os
from base64 import b64decode, b64encode
from pathlib import Path
from random import Random

import pytest

from durable_streams_cluster.features.yjs.merge import merge_into_segments
from durable_streams_cluster.features.yjs.update_codec import validate_updates
from tests.support import npm

pytestmark = pytest.mark.integration

COUNT = int(os.environ.get("YJS_DOCUMENTS", "60"))
SEED = int(os.environ.get("YJS_SEED", "1"))
SCRIPT = Path(__file__).parent / "yjs.mjs"


def run_yjs(command: str, file: Path, *arguments: str) -> list[str]:
    *output, last = npm.run_script(SCRIPT, [command, str(file), *arguments]).splitlines()
    assert last == "ok"
    return output


def generate_documents(directory: Path) -> tuple[Path, list[dict[str, list[str]]]]:
    file = directory / "documents.json"
    run_yjs("write", file, str(SEED), str(COUNT))
    return file, json.loads(file.read_text())


def test_merging_preserves_content(tmp_path: Path) -> None:
    file, documents = generate_documents(tmp_path)
    random = Random(SEED)
    sizes = [0, 0]
    for document in documents:
        updates = [b64decode(item) for item in document["updates"]]
        for item in updates:
            validate_updates([item])
        merged = list[bytes]()
        rest = updates
        while rest:  # Merge incrementally, as periodic compaction does.
            size = random.randrange(1, 100)
            merged = merge_into_segments([*merged, *rest[:size]], random.choice((1_000, 10_000)))
            rest = rest[size:]
        sizes = [sizes[0] + sum(map(len, updates)), sizes[1] + sum(map(len, merged))]
        document["merged"] = [b64encode(item).decode() for item in merged]  # type: ignore[assignment]
    assert sizes[1] < 0.6 * sizes[0]
    file.write_text(json.dumps(documents))
    run_yjs("merged", file)


def test_yjs_can_decode_every_accepted_update(tmp_path: Path) -> None:
    file, documents = generate_documents(tmp_path)
    random = Random(SEED)
    accepted = list[str]()
    updates = [b64decode(item) for document in documents for item in document["updates"]]
    for _ in range(200 * COUNT):
        update = bytearray(random.choice(updates))
        for _ in range(random.choice((1, 1, 1, 2, 3))):
            position = random.randrange(len(update))
            replacements = (
                update[position] ^ 1,
                (update[position] + 1) & 0xFF,
                0,
                1,
                0x7F,
                0x80,
                0xFF,
                random.randrange(256),
            )
            update[position : position + random.choice((0, 1, 1, 1))] = random.choice(
                (b"", bytes([random.choice(replacements)]))
            )
        try:
            validate_updates([bytes(update)])
        except ValueError:
            continue
        accepted.append(b64encode(update).decode())
    assert len(accepted) > 10 * COUNT
    file.write_text(json.dumps(accepted))
    output = run_yjs("read", file)
    assert not output, "\n".join(sorted(output, key=len)[:20])
