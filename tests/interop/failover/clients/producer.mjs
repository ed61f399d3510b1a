// The IdempotentProducer of @durable-streams/client, and an SSE reader.
import { DurableStream, IdempotentProducer, stream } from "@durable-streams/client"
import { run } from "./runner.mjs"

await run({
  async write(url, messages, onError) {
    const handle = new DurableStream({ url, contentType: "application/json" })
    const producer = new IdempotentProducer(handle, "writer", { onError })
    for await (const number of messages) producer.append(JSON.stringify({ number }))
    await producer.close()
  },

  async read(url, onMessage) {
    const response = await stream({ url, live: "sse", json: true })
    for await (const { number } of response.jsonStream()) onMessage(number)
  },
})
