// The division of large Yjs updates, on generated documents.
import assert from "node:assert/strict";
import { test } from "node:test";
import * as Y from "yjs";
import { splitUpdate } from "../yjs/updates.js";
import { createRandom, describe, editRandomly } from "./yjs_edits.mjs";

test("the parts of an update have no effect until the last one, which completes it", () => {
  for (let seed = 1; seed <= 40; seed++) {
    const random = createRandom(seed);
    const author = new Y.Doc();
    const reader = new Y.Doc();
    for (let step = 0; step < 60; step++) {
      if (step % 15 === 0) author.clientID = 1 + random(2 ** 32 - 1);
      if (step === 20) Y.applyUpdate(reader, Y.encodeStateAsUpdate(author));
      editRandomly(author, random);
    }
    const before = describe(reader);
    const parts = splitUpdate(Y.encodeStateAsUpdate(author, Y.encodeStateVector(reader)), 10 + random(100));
    assert.ok(parts.length > 2, `seed ${seed}`);
    for (const part of parts) {
      assert.deepEqual(describe(reader), before, `seed ${seed}`);
      Y.applyUpdate(reader, part);
    }
    assert.deepEqual(describe(reader), describe(author), `seed ${seed}`);
  }
});

test("divides a long text between characters", () => {
  const author = new Y.Doc();
  author.getText("text").insert(0, "😀a".repeat(1000));
  const reader = new Y.Doc();
  for (const part of splitUpdate(Y.encodeStateAsUpdate(author), 100)) {
    assert.ok(part.length < 120);
    Y.applyUpdate(reader, part);
  }
  assert.deepEqual(describe(reader), describe(author));
});

test("does not divide a single value", () => {
  const author = new Y.Doc();
  author.getArray("list").push([new Uint8Array(1000)]);
  assert.equal(splitUpdate(Y.encodeStateAsUpdate(author), 100).length, 1);
});
