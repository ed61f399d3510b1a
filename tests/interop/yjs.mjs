// Generates and checks Yjs documents with the JavaScript library.
//   node yjs.mjs write FILE SEED COUNT  Generate random documents.
//   node yjs.mjs merged FILE            Check that merging preserves the content, even after an offline client's edits.
//   node yjs.mjs read FILE              Print each update that Yjs cannot decode.
import fs from "node:fs";
import * as Y from "yjs";

const [command, file, seed, count] = process.argv.slice(2);
let state = Number(seed);
function random(limit) {
  state = (state * 1103515245 + 12345) % 2147483648;
  return Math.floor((state / 2147483648) * limit);
}
const pick = (...choices) => choices[random(choices.length)];
const bytes = (text) => Buffer.from(text, "base64");
const toBase64 = (update) => Buffer.from(update).toString("base64");

const value = () =>
  pick(random(1000), -1.5, null, true, "é😀", undefined, [1, { a: [] }], { b: new Uint8Array([1, 2]) }, 2n ** 40n);

function change(doc) {
  const [text, map, list, xml] = [
    doc.getText("text"),
    doc.getMap("map"),
    doc.getArray("list"),
    doc.getXmlFragment("xml"),
  ];
  const at = random(text.length + 1);
  const size = Math.min(1 + random(5), text.length - at);
  switch (random(12)) {
    case 0:
    case 1:
    case 2:
      text.insert(at, pick("abc", "d", "é日", "😀", "x😀y"));
      break;
    case 3:
    case 4:
      if (size > 0) text.delete(at, size);
      break; // May split a surrogate pair, as diff-based editors do.
    case 5:
      if (size > 0) text.format(at, size, { bold: pick(true, null), link: pick({ to: "x" }, null) });
      break;
    case 6:
      text.insertEmbed(at, { image: "x" });
      break;
    case 7:
      map.set(`key${random(3)}`, value());
      break;
    case 8:
      map.set(
        `type${random(3)}`,
        pick(
          () => new Y.Text("in"),
          () => new Y.Map([["a", value()]]),
          () => new Y.Doc({ guid: "sub" }),
        )(),
      );
      break;
    case 9:
      map.delete(`${pick("key", "type")}${random(3)}`);
      break;
    case 10:
      if (list.length && random(2)) list.delete(random(list.length), 1);
      else list.insert(random(list.length + 1), [pick(1, "x", null, { in: value() }), new Y.Array()]);
      break;
    case 11: {
      if (xml.length && !random(3)) {
        xml.delete(random(xml.length), 1);
        break;
      }
      const element = pick(
        () => new Y.XmlElement("p"),
        () => new Y.XmlHook("hook"),
        () => new Y.XmlText("w"),
      )();
      xml.insert(random(xml.length + 1), [element]);
      if (element instanceof Y.XmlElement) {
        element.setAttribute("class", "a");
        element.insert(0, [new Y.XmlText("in")]);
      }
    }
  }
}

function generateDocument(number) {
  const updates = [];
  const editors = [1, 2, 3].map((client) => {
    const doc = new Y.Doc();
    doc.clientID = number * 10 + client;
    doc.on("update", (update, origin) => origin === "remote" || updates.push(update));
    return { doc, applied: 0 };
  });
  for (let step = 0; step < 150; step++) {
    const editor = editors[random(3)];
    if (random(3)) editor.doc.transact(() => change(editor.doc));
    else while (editor.applied < updates.length) Y.applyUpdate(editor.doc, updates[editor.applied++], "remote");
  }
  const offline = new Y.Doc();
  offline.clientID = number * 10 + 9;
  for (const update of updates.slice(0, updates.length / 2)) Y.applyUpdate(offline, update);
  const before = Y.encodeStateVector(offline);
  for (let step = 0; step < 10; step++) offline.transact(() => change(offline));
  if (random(2))
    for (let moved = 0; moved < 5; moved++) {
      const [late] = updates.splice(random(updates.length), 1);
      updates.splice(random(updates.length), 0, late);
    }
  return { updates: updates.map(toBase64), offlineUpdate: toBase64(Y.encodeStateAsUpdate(offline, before)) };
}

function render(...updates) {
  const doc = new Y.Doc();
  doc.getText("text"); // Editors do this before the first update. It enables Yjs's cleanup of redundant formatting.
  for (const update of updates) Y.applyUpdate(doc, bytes(update));
  const content = [
    doc.getText("text").toDelta(),
    doc.getMap("map").toJSON(),
    doc.getArray("list").toJSON(),
    doc.getXmlFragment("xml").toString(),
  ];
  const replacer = (_key, value) =>
    typeof value === "bigint"
      ? `${value}n`
      : value instanceof Y.Doc
        ? value.guid
        : value === undefined
          ? "undefined"
          : value && Object.getPrototypeOf(value) === Object.prototype
            ? Object.fromEntries(Object.entries(value).sort())
            : value;
  return JSON.stringify(content, replacer);
}

const input = command === "write" ? null : JSON.parse(fs.readFileSync(file));
if (command === "write")
  fs.writeFileSync(
    file,
    JSON.stringify(Array.from({ length: Number(count) }, (_, number) => generateDocument(number))),
  );
if (command === "merged")
  for (const [number, { updates, offlineUpdate, merged }] of input.entries()) {
    // Compare with Yjs's own merge, because the cleanup after each separate update depends on their order.
    const reference = toBase64(Y.mergeUpdates(updates.map(bytes)));
    for (const extra of [[], [offlineUpdate]]) {
      const [expected, actual] = [render(reference, ...extra), render(...merged, ...extra)];
      if (expected !== actual)
        throw new Error(`document ${number} differs after merging:\n${actual}\nbefore merging:\n${expected}`);
    }
  }
if (command === "read")
  for (const update of input) {
    try {
      Y.applyUpdate(new Y.Doc(), bytes(update));
    } catch (error) {
      console.log(`${Buffer.from(bytes(update)).toString("hex")}: ${error.message}`);
    }
  }
console.log("ok");
