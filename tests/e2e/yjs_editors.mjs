// Simulates editors who share one document through the official provider, disconnect at random and must converge.
// In Node.js: node yjs_editors.mjs OPTIONS_JSON. In a browser, the options are in the URL fragment.
import { YjsProvider } from "@durable-streams/y-durable-streams";
import { Awareness } from "y-protocols/awareness";
import * as Y from "yjs";

const inBrowser = typeof document !== "undefined";
const {
  urls,
  doc: docId,
  editorCount,
  agentCount,
  seconds,
  seed,
} = JSON.parse(inBrowser ? decodeURIComponent(location.hash.slice(1)) : process.argv[2]);
let state = seed;
function random() {
  state = (state * 1103515245 + 12345) % 2147483648;
  return state / 2147483648;
}
const wait = (ms) => new Promise((resolve) => setTimeout(resolve, ms));
const written = [];
const errors = [];
console.error = (...args) => errors.push(args.map(String).join(" "));

class Editor {
  constructor(number) {
    this.number = number;
    this.doc = new Y.Doc();
    this.count = 0;
    this.connect();
  }

  connect() {
    this.awareness = new Awareness(this.doc);
    const baseUrl = urls[this.number % urls.length].replace("*", `p${this.number}`);
    this.provider = new YjsProvider({ doc: this.doc, baseUrl, docId, awareness: this.awareness });
    this.provider.on("error", (error) => errors.push(`${this.number}: ${error.message}`));
  }

  async waitUntilSynced() {
    while (!this.provider.synced) await wait(5);
  }

  async edit(deadline) {
    while (Date.now() < deadline) {
      await this.waitUntilSynced();
      const word = `${this.number}.${this.count++}`;
      const text = this.doc.getText("text");
      if (random() < 0.2 && text.length > 10) this.doc.getMap("last").set(String(this.number), word);
      if (random() < 0.2 && text.length > 10) text.delete(Math.floor(random() * (text.length - 3)), 3);
      text.insert(Math.floor(random() * (text.length + 1)), "x");
      this.doc.getArray("words").push([word]);
      this.awareness.setLocalStateField("at", word);
      written.push(word);
      await wait(random() * 40);
      if (random() < 0.02) await this.reconnect();
    }
    await this.waitUntilSynced();
  }

  // The provider never sends edits that were pending while it was disconnected, so flush them first.
  async reconnect() {
    await this.provider.flush();
    await this.waitUntilSynced();
    if (random() < 0.5) {
      await this.provider.disconnect();
      await wait(random() * 200);
      await this.provider.connect();
    } else {
      this.provider.destroy();
      if (random() < 0.5) this.doc = new Y.Doc();
      await wait(random() * 200);
      this.connect();
    }
  }

  snapshot() {
    const last = Object.entries(this.doc.getMap("last").toJSON()).sort();
    return JSON.stringify([this.doc.getText("text").toString(), this.doc.getArray("words").toArray(), last]);
  }
}

const editors = Array.from({ length: editorCount }, (_, number) => new Editor(number));
await Promise.all(editors.map((editor) => editor.edit(Date.now() + 1000 * seconds)));
const lateJoiner = new Editor(editors.length);
await lateJoiner.waitUntilSynced();
editors.push(lateJoiner);
const views = () => new Set(editors.map((editor) => editor.snapshot()));
while (lateJoiner.doc.getMap("finished").size < agentCount) await wait(10);
for (let tries = 0; tries < 300 && views().size > 1; tries++) await wait(100);
const result = { views: [...views()], written, errors };
if (inBrowser) await fetch("/report", { method: "POST", body: JSON.stringify(result) });
else console.log(JSON.stringify(result));
inBrowser || process.exit(0);
