// Reads a stream with every read method of the official client: node read_methods.mjs URL json|text TAIL_OFFSET.
// Prints a JSON object with the SHA-256 digest of each result. JSON messages are digested as one compact array.
import { createHash } from "node:crypto";
import { stream } from "@durable-streams/client";

const [url, kind, tail] = process.argv.slice(2);

/** Collect a stream's items. A live stream does not end, so stop at the item that completes the data. */
async function collect(items, live, isLast) {
  const collected = [];
  const reader = items.getReader(); // Leaving a `for await` loop would make the client raise an uncaught error.
  for (let next = await reader.read(); !next.done; next = await reader.read()) {
    collected.push(next.value);
    if (live && isLast(next.value)) break;
  }
  return collected;
}

function subscribe(response, method, select) {
  const collected = [];
  return new Promise((resolve, reject) => {
    response.closed.catch(reject);
    response[method]((batch) => {
      collected.push(select(batch));
      if (batch.offset === tail || response.live === false) resolve(collected);
    });
  });
}

// The test ends text with "$", and JSON with a message that has the field "last".
const methods = {
  json: {
    json: async (response) => JSON.stringify(await response.json()),
    jsonStream: async (response, live) => JSON.stringify(await collect(response.jsonStream(), live, (m) => m.last)),
    subscribeJson: async (response) =>
      JSON.stringify((await subscribe(response, `subscribeJson`, (batch) => batch.items)).flat()),
  },
  text: {
    body: (response) => response.body(),
    text: (response) => response.text(),
    bodyStream: async (response, live) =>
      Buffer.concat(await collect(response.bodyStream(), live, (chunk) => chunk.at(-1) === 0x24)),
    textStream: async (response, live) =>
      (await collect(response.textStream(), live, (text) => text.endsWith(`$`))).join(``),
    subscribeBytes: async (response) => Buffer.concat(await subscribe(response, `subscribeBytes`, (c) => c.data)),
    subscribeText: async (response) => (await subscribe(response, `subscribeText`, (c) => c.text)).join(``),
  },
};

const digests = {};
for (const live of [false, true, `long-poll`, `sse`]) {
  for (const [name, read] of Object.entries(methods[kind])) {
    const response = await stream({ url, offset: `-1`, live });
    digests[`${name} live=${live}`] = createHash(`sha256`)
      .update(await read(response, live))
      .digest(`hex`);
    response.cancel();
  }
}
console.log(JSON.stringify(digests));
process.exit(0);
