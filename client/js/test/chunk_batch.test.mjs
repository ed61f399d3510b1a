// The merging of deltas. tests/client/ai/chats/test_chunk_writer.py runs the same vectors.
import assert from "node:assert/strict";
import { readFileSync } from "node:fs";
import { test } from "node:test";
import { ChunkBatch } from "../server/chunk-batch.js";

const vectors = JSON.parse(readFileSync(new URL("../../../tests/client/ai/vectors/deltas.json", import.meta.url)));

for (const { name, chunks, stored = chunks } of vectors) {
  test(name, () => {
    const batch = new ChunkBatch();
    for (let appendCount = 0; appendCount < 2; appendCount++) {
      for (const chunk of chunks) batch.add(chunk);
      assert.deepEqual(JSON.parse(`[${batch.take()}]`), stored);
    }
  });
}
