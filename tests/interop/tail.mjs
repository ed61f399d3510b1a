// Usage: node tail.mjs BASE_URL long-poll|sse
// Tails a stream of each content type until it is closed, while another handle writes to it.
import assert from "node:assert/strict";
import { DurableStream } from "@durable-streams/client";
import { eventually } from "./eventually.mjs";

const [base, live] = process.argv.slice(2);
let requests = 0;
function countingFetch(...args) {
  requests++;
  return fetch(...args);
}

const kinds = {
  "application/json": { write: (n) => JSON.stringify({ n, text: `zwölf\n☂` }), subscribe: `subscribeJson` },
  "text/plain": { write: (n) => `line ${n} ☂\n`, subscribe: `subscribeText` },
  "application/octet-stream": { write: (n) => Uint8Array.of(n, 0, 10, 13, 255), subscribe: `subscribeBytes` },
};

for (const [contentType, { write, subscribe }] of Object.entries(kinds)) {
  const url = `${base}/v1/stream/npm-tail/${live}/${contentType.replace(`/`, `-`)}`;
  const writer = await DurableStream.create({ url, contentType, batching: false });
  const sent = Array.from({ length: 20 }, (_, n) => write(n));
  await writer.append(sent[0]);
  requests = 0;

  const reader = new DurableStream({ url, fetch: countingFetch });
  const session = await reader.stream({ offset: `-1`, live });
  const received = [];
  const offsets = [];
  session[subscribe]((batch) => {
    received.push(...(batch.items ?? [batch.text ?? batch.data]));
    offsets.push(batch.offset);
  });
  const count = () =>
    contentType === `application/json`
      ? received.length
      : Buffer.concat(received.map((part) => Buffer.from(part))).length;
  const size = (n) =>
    contentType === `application/json` ? n : Buffer.concat(sent.slice(0, n).map((part) => Buffer.from(part))).length;
  // The reader must receive each message before the next is written, so that every message is read live. The last
  // message is sent with the close request, and a waiting reader must receive both. The client marks its session closed
  // before it delivers the last message, so waiting for `closed` is not enough.
  for (let n = 1; n <= sent.length; n++) {
    await eventually(() => assert.equal(count(), size(n), contentType));
    if (n < sent.length - 1) await writer.append(sent[n]);
    else if (n < sent.length) await writer.close({ body: sent[n] });
  }
  await session.closed;

  if (contentType === `application/json`)
    assert.deepEqual(
      received,
      sent.map((part) => JSON.parse(part)),
    );
  else
    assert.deepEqual(
      Buffer.concat(received.map((part) => Buffer.from(part))),
      Buffer.concat(sent.map((part) => Buffer.from(part))),
    );
  assert.deepEqual(offsets, [...offsets].sort(), `offsets must not decrease`);
  assert.equal(session.streamClosed, true);
  assert.equal(session.offset, (await writer.head()).offset);
  const maxRequests = live === `sse` ? 5 : 2 * sent.length + 5;
  assert.ok(requests <= maxRequests, `${requests} requests for ${contentType}, at most ${maxRequests} expected`);

  // A session that starts at the end of a closed stream terminates.
  const after = await reader.stream({ offset: session.offset, live });
  after[subscribe](() => assert.fail(`received data past the end of the stream`));
  await after.closed;
  assert.equal(after.streamClosed, true);
  console.log(`${live} ${contentType}: ${requests} requests`);
}
console.log(`ok`);
