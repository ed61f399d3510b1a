"""Tests of update merging and validation against documents that the JavaScript Yjs library generates.

``YJS_DOCUMENTS`` sets the number of documents (default 60; use 5000 for a long run), and ``YJS_SEED`` the seed.
"""

import json
import os
from base64 import b64decode, b64encode
from pathlib import Path
from random import Random

import pytest

from durable_streams_cluster.features.yjs.merge import merge
from durable_streams_cluster.features.yjs.update_codec import check
from tests.support import npm

pytestmark = pytest.mark.integration

COUNT, SEED = int(os.environ.get("YJS_DOCUMENTS", "60")), int(os.environ.get("YJS_SEED", "1"))
SCRIPT = Path(__file__).parent / "yjs.mjs"


def ask(what: str, file: Path, *more: str) -> list[str]:
    *said, last = npm.run_script(SCRIPT, [what, str(file), *more], 300).splitlines()
    assert last == "ok"
    return said


def written(folder: Path) -> tuple[Path, list[dict[str, list[str]]]]:
    file = folder / "documents.json"
    ask("write", file, str(SEED), str(COUNT))
    return file, json.loads(file.read_text())


def test_merging_changes_nothing(tmp_path: Path) -> None:
    file, documents = written(tmp_path)
    random, sizes = Random(SEED), [0, 0]
    for document in documents:
        updates = [b64decode(each) for each in document["updates"]]
        for each in updates:
            check(each)
        merged, rest = list[bytes](), updates
        while rest:  # Merge incrementally, as periodic compaction does.
            size = random.randrange(1, 100)
            merged, rest = merge([*merged, *rest[:size]], random.choice((100, 10_000))), rest[size:]
        sizes = [sizes[0] + sum(map(len, updates)), sizes[1] + sum(map(len, merged))]
        document["merged"] = [b64encode(each).decode() for each in merged]  # type: ignore[assignment]
    assert sizes[1] < 0.6 * sizes[0]
    file.write_text(json.dumps(documents))
    ask("merged", file)


def test_what_is_let_in_can_be_read(tmp_path: Path) -> None:
    file, documents = written(tmp_path)
    random, let_in = Random(SEED), list[str]()
    updates = [b64decode(each) for document in documents for each in document["updates"]]
    for _ in range(200 * COUNT):
        update = bytearray(random.choice(updates))
        for _ in range(random.choice((1, 1, 1, 2, 3))):
            at = random.randrange(len(update))
            near = (update[at] ^ 1, (update[at] + 1) & 0xFF, 0, 1, 0x7F, 0x80, 0xFF, random.randrange(256))
            update[at : at + random.choice((0, 1, 1, 1))] = random.choice((b"", bytes([random.choice(near)])))
        try:
            check(bytes(update))
        except ValueError:
            continue
        let_in.append(b64encode(update).decode())
    assert len(let_in) > 10 * COUNT
    file.write_text(json.dumps(let_in))
    said = ask("read", file)
    assert not said, "\n".join(sorted(said, key=len)[:20])
