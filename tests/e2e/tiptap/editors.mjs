// Two Tiptap editors that share a document: an author, and a follower whose network can be interrupted.
import { Editor } from "@tiptap/core";
import { Collaboration } from "@tiptap/extension-collaboration";
import { Image } from "@tiptap/extension-image";
import { TableKit } from "@tiptap/extension-table";
import { StarterKit } from "@tiptap/starter-kit";
import { connect } from "durable-streams-cluster";
import { connectYjs } from "durable-streams-cluster/yjs";
import * as Y from "yjs";

const MAX_IMAGE_BYTES = 256 * 1024;

/** A network whose requests can be made to fail or to wait. */
class Network {
  #fault = null;
  #restored = Promise.withResolvers();
  #openRequests = new AbortController();

  fetch = async (url, init = {}) => {
    if (this.#fault === "offline") throw new TypeError("the network is offline");
    if (this.#fault === "lag") await this.#restored.promise;
    const signals = [this.#openRequests.signal, init.signal].filter(Boolean);
    return fetch(url, { ...init, signal: AbortSignal.any(signals) });
  };

  /** End the open requests, which would otherwise receive the updates before they are compacted. */
  interrupt(fault) {
    this.#fault = fault;
    this.#openRequests.abort(new TypeError("the connection was reset"));
    this.#openRequests = new AbortController();
  }

  restore() {
    this.#fault = null;
    this.#restored.resolve();
  }
}

/** A user's editor, with its own connection. */
class User {
  network = new Network();
  doc = new Y.Doc();
  #element = document.body.appendChild(document.createElement("div"));

  constructor(url, name) {
    const connection = connect({ url, fetch: this.network.fetch, onRetry: () => {} });
    this.session = connectYjs({ connection, service: "test", name, doc: this.doc });
    this.editor = new Editor({
      element: this.#element,
      extensions: [
        StarterKit.configure({ undoRedo: false }),
        Image.configure({ allowBase64: true }),
        TableKit,
        Collaboration.configure({ document: this.doc }),
      ],
    });
  }

  /** Wait until `other` has received all changes that this user has made so far. */
  async reach(other) {
    const marker = crypto.randomUUID();
    const { promise, resolve } = Promise.withResolvers();
    const markers = other.doc.getMap("markers");
    markers.observe(() => {
      if (markers.has(marker)) resolve();
    });
    this.doc.getMap("markers").set(marker, true);
    await this.session.whenSynced();
    await promise;
  }

  async close() {
    await this.session.close();
    this.editor.destroy();
    this.#element.remove();
  }
}

/** A generator of random edits. Each is one transaction, and most have many nested nodes. */
class Edits {
  /** The approximate size of the inserted content. */
  insertedBytes = 0;
  #state;
  #hasFormatting;

  constructor(seed) {
    this.#state = seed;
    this.#hasFormatting = this.#below(4) === 0;
  }

  applyOne(editor) {
    const { doc } = editor.state;
    const index = this.#below(doc.childCount);
    const from = doc.resolve(0).posAtIndex(index);
    const action = this.#below(8);
    if (action === 0 && index < doc.childCount - 1) {
      editor.commands.deleteRange({ from, to: from + doc.child(index).nodeSize });
    } else if (action === 1) {
      const positions = [];
      doc.descendants((node, position) => {
        if (node.isTextblock) positions.push(position + 1);
      });
      editor.view.dispatch(editor.state.tr.insertText("typed ", positions[this.#below(positions.length)]));
    } else {
      const blocks = this.#repeat(3, () => this.#block());
      if (this.#below(3) === 0) blocks.unshift(this.#largeImage());
      editor.commands.insertContentAt(from, blocks, { errorOnInvalidContent: true });
    }
  }

  #block() {
    const generators = [() => this.#paragraph(), () => this.#list(2), () => this.#table()];
    return generators[this.#below(generators.length)]();
  }

  #paragraph() {
    const text = `${this.#below(1_000_000)} é😀 ${"word ".repeat(this.#below(3))}`;
    const marks = this.#hasFormatting && this.#below(3) === 0 ? [{ type: "bold" }] : [];
    this.insertedBytes += text.length;
    return { type: "paragraph", content: [{ type: "text", text, marks }] };
  }

  /** Most images are slightly smaller than a power of two. A cut at such a size then falls into a table or a list. */
  #largeImage() {
    const maxShortfall = this.#below(4) === 0 ? MAX_IMAGE_BYTES : 8 * 1024;
    return this.#image(MAX_IMAGE_BYTES - this.#below(maxShortfall));
  }

  #image(bytes) {
    const src = `data:image/png;base64,${"A".repeat(bytes)}`;
    this.insertedBytes += src.length;
    return { type: "image", attrs: { src } };
  }

  /** Return the content of a table cell or a list item. */
  #content() {
    return this.#below(8) === 0 ? [this.#paragraph(), this.#image(16)] : [this.#paragraph()];
  }

  #list(depth) {
    const items = this.#repeat(4, () => {
      const sublists = depth > 1 && this.#below(3) === 0 ? [this.#list(depth - 1)] : [];
      return { type: "listItem", content: [...this.#content(), ...sublists] };
    });
    return { type: this.#below(2) === 0 ? "bulletList" : "orderedList", content: items };
  }

  #table() {
    const createCell = () => ({ type: "tableCell", content: this.#content() });
    const rows = this.#repeat(5, () => ({ type: "tableRow", content: Array.from({ length: 3 }, createCell) }));
    return { type: "table", content: rows };
  }

  #repeat(maxCount, create) {
    return Array.from({ length: 1 + this.#below(maxCount) }, create);
  }

  /** Return a random integer from 0 up to, but excluding, `limit`. */
  #below(limit) {
    this.#state = (Math.imul(this.#state, 1664525) + 1013904223) >>> 0;
    return Math.floor((this.#state / 2 ** 32) * limit);
  }
}

/** Return the index and the surroundings of the first difference, or null if the texts are equal. */
function findDifference(actual, expected) {
  if (actual === expected) return null;
  let index = 0;
  while (actual[index] === expected[index]) index++;
  const excerpt = (text) => text.slice(Math.max(0, index - 60), index + 120);
  return { index, actual: excerpt(actual), expected: excerpt(expected) };
}

/** Let the author write about `bytes` that the follower misses. Afterwards, call `catchUp` on the result. */
globalThis.writeDocument = async ({ url, name, seed, bytes, fault }) => {
  const edits = new Edits(seed);
  const author = new User(url, name);
  await author.session.whenSynced();
  const follower = new User(url, name);

  // The author's clock identifies a state. An editor does not repair every state that the author has never had.
  const authorClocks = new Set([0, Y.getState(author.doc.store, author.doc.clientID)]);
  const unknownClocks = [];
  author.doc.on("update", () => authorClocks.add(Y.getState(author.doc.store, author.doc.clientID)));
  follower.doc.on("update", () => {
    const clock = Y.getState(follower.doc.store, author.doc.clientID);
    if (!authorClocks.has(clock)) unknownClocks.push(clock);
  });

  while (edits.insertedBytes < bytes / 1000) edits.applyOne(author.editor);
  await author.reach(follower);

  follower.network.interrupt(fault);
  const targetBytes = 2 * edits.insertedBytes + bytes;
  while (edits.insertedBytes < targetBytes) edits.applyOne(author.editor);
  await author.session.whenSynced();
  const expected = JSON.stringify(author.editor.getJSON());

  /** Restore the follower's network, and return how each editor then differs from what the author wrote. */
  async function catchUp() {
    follower.network.restore();
    await author.reach(follower);
    await follower.reach(author);
    const differences = {
      author: findDifference(JSON.stringify(author.editor.getJSON()), expected),
      follower: findDifference(JSON.stringify(follower.editor.getJSON()), expected),
      unknownClocks,
    };
    await Promise.all([author.close(), follower.close()]);
    return differences;
  }

  return { catchUp };
};
