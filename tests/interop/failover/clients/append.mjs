// Plain appends of @durable-streams/client, and a long-poll reader.
import { DurableStream, stream } from "@durable-streams/client";
import { run } from "./runner.mjs";

await run({
  async write(url, messages) {
    const handle = new DurableStream({ url, contentType: "application/json" });
    for await (const number of messages) await handle.append(JSON.stringify({ number }));
    await handle.close();
  },

  async read(url, onMessage) {
    const response = await stream({ url, live: "long-poll", json: true });
    for await (const { number } of response.jsonStream()) onMessage(number);
  },
});
