// Two editors with the provider of @durable-streams/y-durable-streams. One extends an array, and the other observes it.
import { YjsProvider } from "@durable-streams/y-durable-streams";
import * as Y from "yjs";
import { run } from "./runner.mjs";

// Without backpressure, a slow machine needs minutes for the edits that queue up during a fault.
const MAX_PENDING_EDITS = 10;

async function connect(url, doc, onError) {
  const [baseUrl, docId] = url.split("/docs/");
  const provider = new YjsProvider({ doc, baseUrl, docId, connect: false });
  provider.on("error", onError);
  await provider.connect();
  return provider;
}

await run({
  async write(url, messages, onError) {
    const doc = new Y.Doc();
    const provider = await connect(url, doc, onError);
    for await (const number of messages) {
      doc.getArray("numbers").push([number]);
      if (number % MAX_PENDING_EDITS === 0) await provider.flush();
    }
    await provider.flush();
  },

  async read(url, onMessage, onError) {
    const doc = new Y.Doc();
    doc.getArray("numbers").observe((event) => {
      for (const number of event.delta.flatMap((change) => change.insert ?? [])) onMessage(number);
    });
    await connect(url, doc, onError);
  },
});
