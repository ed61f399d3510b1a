// Drives the real assistant-ui runtime on a chat from `createChat`, without a browser.
import assert from "node:assert/strict";
import { Chat, useChat } from "@ai-sdk/react";
import { AssistantRuntimeProvider } from "@assistant-ui/react";
import { useAISDKRuntime } from "@assistant-ui/react-ai-sdk";
import { createChat } from "durable-streams-cluster/ai-sdk";
import { createElement, useEffect } from "react";
import { create } from "react-test-renderer";
import { eventually } from "./eventually.mjs";
import { Network } from "./network.mjs";
import { newChatId, question, storedMessages, turns } from "./support.mjs";

/** The model's prompt for each request. */
const prompts = [];
const network = new Network();
network.deliver = async (_messages, forward) => {
  const response = await forward({ "x-report-prompt": "true" });
  prompts.push(JSON.parse(response.headers.get("x-prompt")));
  return response;
};
const chat = createChat(Chat, { id: newChatId(7), fetch: network.fetch });
let runtime;

function App() {
  useEffect(() => chat.connect(), []);
  runtime = useAISDKRuntime(useChat({ chat }));
  return createElement(AssistantRuntimeProvider, { runtime });
}

const textOf = (parts) => parts.map((part) => part.text ?? "").join("");
const shown = () => runtime.thread.getState().messages.map(({ id, content }) => ({ id, text: textOf(content) }));
const message = (index) => runtime.thread.getMessageByIndex(index);

/** Perform an action that calls the model. Check that the page, the prompt and the store have the numbered turns. */
async function run(action, numbers) {
  const requestCount = prompts.length;
  action();
  await eventually(() => {
    assert.equal(prompts.length, requestCount + 1);
    assert.ok(!runtime.thread.getState().isRunning);
    assert.deepEqual(
      shown().map(({ text }) => text),
      turns(...numbers),
    );
  });
  assert.deepEqual(prompts.at(-1), shown().slice(0, -1));
  const messages = await storedMessages(chat.id);
  assert.deepEqual(
    messages.map(({ id, parts }) => ({ id, text: textOf(parts) })),
    shown(),
  );
}

const send = (number) => () => runtime.thread.append(question(number));
const reload = (index) => () => message(index).reload();
const edit = (index, number) => () => {
  const { composer } = message(index);
  composer.beginEdit();
  composer.setText(question(number));
  composer.send();
};

async function switchBranch(index, position, expected) {
  message(index).switchToBranch({ position });
  await eventually(() => assert.deepEqual(shown(), expected));
}

create(createElement(App));
await eventually(() => assert.ok(runtime && !runtime.threads.getState().isLoading));
await run(send(1), [1]);
await run(send(2), [1, 2]);
await run(send(3), [1, 2, 3]);
const original = shown();

await run(edit(2, 4), [1, 4]);
const edited = shown();
await switchBranch(2, "previous", original);
await run(send(5), [1, 2, 3, 5]);
await switchBranch(2, "next", edited);
await run(send(6), [1, 4, 6]);

await run(reload(5), [1, 4, 6]);
const beforeReload = shown();
await run(reload(1), [1]);
await switchBranch(1, "previous", beforeReload);
await run(reload(3), [1, 4]);
await run(edit(0, 7), [7]);
process.exit(0);
