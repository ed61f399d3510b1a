// One answer through the server and client halves of @durable-streams/aisdk-transport.
import { createDurableChatTransport, toDurableStreamResponse } from "@durable-streams/aisdk-transport";
import { run } from "./runner.mjs";

async function* generateAnswer(messages) {
  for await (const number of messages) yield { type: "text-delta", id: "text", delta: String(number) };
}

await run({
  async write(url, messages) {
    await toDurableStreamResponse({ source: generateAnswer(messages), mode: "await", stream: { writeUrl: url } });
  },

  async read(url, onMessage) {
    // This replaces the application's own route, which only tells the page where the answer is.
    const fetchClient = async () => Response.json({ streamUrl: url });
    const transport = createDurableChatTransport({ api: "/api/chat", fetchClient });
    for await (const chunk of await transport.reconnectToStream({ chatId: "chat" })) onMessage(Number(chunk.delta));
  },
});
