// Generated edits of a Yjs document.
import { createHash } from "node:crypto";
import * as Y from "yjs";

/** Return a seeded function that returns an integer below its argument. */
export function createRandom(seed) {
  let count = 0;
  return (limit) => createHash("sha256").update(`${seed} ${count++}`).digest().readUInt32BE() % limit;
}

export function editRandomly(doc, random) {
  const text = doc.getText("text");
  const list = doc.getArray("list");
  const edits = [
    () => text.insert(random(text.length + 1), "some words ".repeat(1 + random(5))),
    () => text.delete(random(text.length + 1), text.length > 0 ? random(8) : 0),
    () => text.format(random(text.length + 1), random(8), { bold: random(2) ? true : null }),
    () => list.insert(random(list.length + 1), ["😀", random(100), { key: "value" }]),
    () => list.push([new Y.Text("nested 😀😀 text"), new Uint8Array(random(50))]),
    () => list.length > 0 && list.delete(random(list.length)),
    () => doc.getMap("map").set(`key${random(3)}`, random(100)),
  ];
  edits[random(edits.length)]();
}

/** Return the content that `editRandomly` changes. */
export function describe(doc) {
  return { text: doc.getText("text").toDelta(), list: doc.getArray("list").toJSON(), map: doc.getMap("map").toJSON() };
}
