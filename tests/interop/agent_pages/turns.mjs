// Holds a conversation with a real client. It approves the first call that needs an approval, and denies the others.
// Usage: node turns.mjs FRONTEND OWN_ROUTE_URL BACKEND_URL QUESTIONS_JSON
import assert from "node:assert/strict";
import { HttpAgent } from "@ag-ui/client";
import { ChatClient } from "@tanstack/ai-client";
import { AbstractChat, DefaultChatTransport } from "ai";
import { chatConnection } from "durable-streams-cluster/tanstack";

const [frontend, ownUrl, backendUrl, questionsJson] = process.argv.slice(2);
const questions = JSON.parse(questionsJson);

class Chat extends AbstractChat {
  constructor(options) {
    const state = {
      status: "ready",
      messages: [],
      pushMessage: (message) => state.messages.push(message),
      popMessage: () => state.messages.pop(),
      replaceMessage: (index, message) => state.messages.splice(index, 1, message),
      snapshot: (value) => structuredClone(value),
    };
    super({ ...options, state });
  }
}

async function talkWithAiSdk(api) {
  const chat = new Chat({ id: "chat", transport: new DefaultChatTransport({ api }) });
  for (const text of questions) {
    await chat.sendMessage({ text });
    assert.ifError(chat.error);
    const calls = chat.lastMessage.parts.filter(({ state }) => state === "approval-requested");
    for (const [index, { approval }] of calls.entries()) {
      await chat.addToolApprovalResponse({ id: approval.id, approved: index === 0 });
    }
    if (calls.length > 0) await chat.sendMessage();
    assert.ifError(chat.error);
  }
}

function replyTo(interrupts) {
  return interrupts.map(({ id }, index) => ({
    interruptId: id,
    status: "resolved",
    payload: { approved: index === 0 },
  }));
}

async function talkWithAgUi(url) {
  const agent = new HttpAgent({ url });
  for (const content of questions) {
    agent.addMessage({ id: crypto.randomUUID(), role: "user", content });
    await agent.runAgent();
    if (agent.pendingInterrupts.length > 0) await agent.runAgent({ resume: replyTo(agent.pendingInterrupts) });
  }
}

async function talkWithTanStack(api) {
  let interrupts = [];
  function onChunk(event) {
    if (event.type === "RUN_FINISHED") interrupts = event.outcome?.interrupts ?? [];
  }
  const chat = new ChatClient({ threadId: "chat", connection: chatConnection({ api: `${api}/chat` }), onChunk });
  chat.attach();
  chat.subscribe();
  for (const content of questions) {
    await chat.sendMessage(content);
    if (interrupts.length > 0) await chat.resumeInterruptsUnsafe(replyTo(interrupts));
    assert.ifError(chat.getError());
  }
  chat.unsubscribe();
}

if (frontend === "ai-sdk") {
  await talkWithAiSdk(ownUrl);
  await talkWithAiSdk(backendUrl);
} else {
  await talkWithAgUi(ownUrl);
  await talkWithTanStack(backendUrl);
}
process.exit(0);
