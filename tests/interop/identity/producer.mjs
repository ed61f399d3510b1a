// The official producer of test_stream_identity.py. It appends at the start and on SIGUSR2, and prints each result.
// Without Stream-Expected-Id, it would hang (docs/reference/errors.md#a-producer-whose-stream-was-replaced).
// Usage: node producer.mjs STREAM_URL STREAM_ID MESSAGE
import { DurableStream, IdempotentProducer } from "@durable-streams/client";

const [url, streamId, message] = process.argv.slice(2);
let result = "stored";
const producer = new IdempotentProducer(new DurableStream({ url, contentType: "application/json" }), "official", {
  headers: { "Stream-Expected-Id": streamId },
  onError(error) {
    result = error.status ?? error;
  },
});

async function append() {
  producer.append(message);
  await producer.flush();
  console.log(`result: ${result}`);
}

process.on("SIGUSR2", append);
setInterval(() => {}, 60_000); // A signal handler does not keep the process alive.
await append();
