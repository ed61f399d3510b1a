// The producer that docs/guides/failover.md recommends, and a long-poll reader.
import { DurableStream, IdempotentProducer, stream } from "@durable-streams/client";
import { run } from "./runner.mjs";

async function fetchWithRetry(url, options) {
  for (;;) {
    try {
      const response = await fetch(url, options);
      if (response.status < 500 && response.status !== 429) return response;
      await response.body?.cancel();
    } catch (error) {
      if (options.signal?.aborted) throw error;
    }
    await new Promise((resolve) => setTimeout(resolve, 500));
  }
}

await run({
  async write(url, messages, onError) {
    const handle = new DurableStream({ url, contentType: "application/json" });
    const producer = new IdempotentProducer(handle, crypto.randomUUID(), { fetch: fetchWithRetry, onError });
    for await (const number of messages) producer.append(JSON.stringify({ number }));
    await producer.close();
  },

  async read(url, onMessage) {
    const response = await stream({ url, live: "long-poll", json: true });
    for await (const { number } of response.jsonStream()) onMessage(number);
  },
});
