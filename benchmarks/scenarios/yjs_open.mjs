// Usage: node yjs_open.mjs URL DOC
// Print the time that the official provider needs to load a document, in milliseconds, and the document's size.
import { YjsProvider } from "@durable-streams/y-durable-streams";
import * as Y from "yjs";

const [baseUrl, docId] = process.argv.slice(2);
const doc = new Y.Doc();
const started = performance.now();
const provider = new YjsProvider({ doc, baseUrl, docId });
provider.on("synced", (synced) => {
  if (!synced) return;
  console.log(
    JSON.stringify({
      ms: performance.now() - started,
      size: [...doc.share.keys()].reduce((sum, name) => sum + doc.getText(name).length, 0),
    }),
  );
  process.exit(0);
});
