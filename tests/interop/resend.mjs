// Usage: node resend.mjs BASE_URL
// Tests a producer on a stream that another client has closed. The official producer treats a 409 without
// Producer-Expected-Seq as "expected 0" and, after its first batch, resends the same batch forever.
// Each batch must instead be sent once and rejected with one error.
import assert from "node:assert/strict";
import { DurableStream, IdempotentProducer, SequenceGapError } from "@durable-streams/client";

const base = process.argv[2];
const MAX_REQUESTS = 50;

for (const batches of [1, 5]) {
  const url = `${base}/v1/stream/npm-resend/${batches}`;
  const stream = await DurableStream.create({ url, contentType: `text/plain` });
  const controller = new AbortController();
  const errors = [];
  let requests = 0;
  const countingFetch = (...args) => {
    if (++requests > MAX_REQUESTS) controller.abort();
    return fetch(...args);
  };
  const producer = new IdempotentProducer(stream, `p`, {
    lingerMs: 1000,
    maxBatchBytes: 10,
    fetch: countingFetch,
    signal: controller.signal,
    onError: (error) => errors.push(error),
  });
  for (const n of [0, 1, 2]) {
    producer.append(`accepted ${n}`);
    await producer.flush();
  }
  await stream.close();
  const { offset } = await stream.head();

  requests = 0;
  for (let n = 0; n < batches; n++) producer.append(`too late ${n}`);
  await producer.flush();
  console.log(`${batches} batches: ${requests} requests, ${errors.length} errors, first error: ${errors[0]}`);
  assert.ok(requests <= MAX_REQUESTS, `endless resend: the batches were sent more than ${MAX_REQUESTS} times`);
  assert.equal(requests, batches);
  assert.equal(errors.length, batches);
  for (const error of errors) assert.ok(error instanceof SequenceGapError, String(error));

  // Closing an already closed stream, as the client does at the end of a pipe, also fails after one request.
  requests = 0;
  await assert.rejects(producer.close(`too late`), (error) => error.status === 409);
  assert.equal(requests, 1);
  assert.equal((await stream.head()).offset, offset);
}
console.log(`ok`);
