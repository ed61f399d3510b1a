// The IdempotentProducer of @durable-streams/client, and an SSE reader.
import { DurableStream, IdempotentProducer, stream } from "@durable-streams/client";
import { run } from "./runner.mjs";

// Without backpressure, a slow machine needs minutes for the batches that queue up during a fault.
const MAX_BATCHES = 5;

await run({
  async write(url, messages, onError) {
    const handle = new DurableStream({ url, contentType: "application/json" });
    const producer = new IdempotentProducer(handle, "writer", { onError });
    for await (const number of messages) {
      producer.append(JSON.stringify({ number }));
      if (producer.inFlightCount >= MAX_BATCHES) await producer.flush();
    }
    await producer.close();
  },

  async read(url, onMessage) {
    const response = await stream({ url, live: "sse", json: true });
    for await (const { number } of response.jsonStream()) onMessage(number);
  },
});
