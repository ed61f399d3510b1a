// The IdempotentProducer of @durable-streams/client with default options, and an SSE reader.
// Unlike producer.mjs, the application keeps its pace when the server is slow, as a model that generates tokens does.
import { setTimeout as sleep } from "node:timers/promises";
import { DurableStream, IdempotentProducer, stream } from "@durable-streams/client";
import { run } from "./runner.mjs";

const INTERVAL_MS = 1000;
const PADDING = "x".repeat(4000);

await run({
  intervalMs: INTERVAL_MS,

  async write(url, messages, onError) {
    const handle = new DurableStream({ url, contentType: "application/json" });
    const producer = new IdempotentProducer(handle, "writer", { onError });
    await sleep(Math.random() * INTERVAL_MS); // Otherwise all producers would write at the same moment.
    for await (const number of messages) producer.append(JSON.stringify({ number, padding: PADDING }));
    await producer.close();
  },

  async read(url, onMessage) {
    const response = await stream({ url, live: "sse", json: true });
    for await (const { number } of response.jsonStream()) onMessage(number);
  },
});
