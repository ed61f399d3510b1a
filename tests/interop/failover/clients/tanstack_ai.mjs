// One answer through the server and client halves of @durable-streams/tanstack-ai-transport.
import { durableStreamConnection, toDurableChatSessionResponse } from "@durable-streams/tanstack-ai-transport";
import { run } from "./runner.mjs";

async function* generateAnswer(messages) {
  for await (const number of messages) {
    yield { type: "TEXT_MESSAGE_CONTENT", messageId: "answer", delta: String(number) };
  }
}

await run({
  async write(url, messages) {
    const responseStream = generateAnswer(messages);
    await toDurableChatSessionResponse({ stream: { writeUrl: url }, newMessages: [], responseStream, mode: "await" });
  },

  async read(url, onMessage) {
    const connection = durableStreamConnection({ sendUrl: "/api/chat", readUrl: url, emitSnapshotOnSubscribe: false });
    for await (const chunk of connection.subscribe()) onMessage(Number(chunk.delta));
  },
});
