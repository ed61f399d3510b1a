// The Yjs editors of yjs.mjs, connected with `connectYjs`.
import { connect } from "durable-streams-cluster";
import { connectYjs } from "durable-streams-cluster/yjs";
import * as Y from "yjs";
import { run } from "./runner.mjs";

async function open(url, doc, onError) {
  const [, origin, service, name] = /^(.*)\/v1\/yjs\/([^/]+)\/docs\/(.*)$/.exec(url);
  const connection = connect({ url: `${origin}/v1/stream/` });
  const onStateChange = (_state, error) => error && onError(error);
  const session = connectYjs({ connection, service, name, doc, onStateChange });
  await session.whenSynced();
  return session;
}

await run({
  async write(url, messages, onError) {
    const doc = new Y.Doc();
    const session = await open(url, doc, onError);
    for await (const number of messages) doc.getArray("numbers").push([number]);
    await session.whenSynced();
  },

  async read(url, onMessage, onError) {
    const doc = new Y.Doc();
    doc.getArray("numbers").observe((event) => {
      for (const number of event.delta.flatMap((change) => change.insert ?? [])) onMessage(number);
    });
    await open(url, doc, onError);
  },
});
