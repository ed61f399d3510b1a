// The stored format of a copy's record. tests/client/yjs/test_sources.py checks the same vector.
import assert from "node:assert/strict";
import { readFileSync } from "node:fs";
import { test } from "node:test";
import { encodeSource } from "../yjs/sources.js";

const vector = JSON.parse(readFileSync(new URL("../../../tests/client/ai/vectors/yjs_source.json", import.meta.url)));

test("the record has the shared format", () => {
  assert.equal(Buffer.from(encodeSource(vector.path, vector.streamId)).toString("hex"), vector.update);
});
