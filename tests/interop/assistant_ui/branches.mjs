// Drives the real assistant-ui runtime without a browser. It uses only the send route and the history route.
import assert from "node:assert/strict";
import { setTimeout as sleep } from "node:timers/promises";
import { AssistantRuntimeProvider } from "@assistant-ui/react";
import { AssistantChatTransport, useChatRuntime } from "@assistant-ui/react-ai-sdk";
import { createElement } from "react";
import { create } from "react-test-renderer";

const api = `${process.argv[2]}/api/chat`;
/** The chat ID and the model's prompt of each request. */
const requests = [];
const transport = new AssistantChatTransport({
  api,
  headers: { "x-transport": "default", "x-model": "scripted" },
  async fetch(url, init) {
    const response = await fetch(url, init);
    assert.equal(response.status, 200);
    requests.push({ chatId: JSON.parse(init.body).id, prompt: JSON.parse(response.headers.get("x-prompt")) });
    return response;
  },
});
let runtime;

function App() {
  runtime = useChatRuntime({ transport });
  return createElement(AssistantRuntimeProvider, { runtime });
}

const textOf = (parts) => parts.map((part) => part.text ?? "").join("");
const shown = () => runtime.thread.getState().messages.map(({ id, content }) => ({ id, text: textOf(content) }));
const message = (index) => runtime.thread.getMessageByIndex(index);
const question = (number) => `text ends ${number}`;
const turns = (numbers) => numbers.flatMap((number) => [question(number), `Answer to ${question(number)}`]);

async function eventually(check) {
  for (let attempt = 1; ; attempt++) {
    try {
      return await check();
    } catch (error) {
      if (attempt === 50) throw error;
      await sleep(10 * attempt);
    }
  }
}

/** Perform an action that calls the model. Check that the page, the prompt and the store have the numbered turns. */
async function run(action, numbers) {
  const requestCount = requests.length;
  action();
  await eventually(() => {
    assert.equal(requests.length, requestCount + 1);
    assert.ok(!runtime.thread.getState().isRunning);
    assert.deepEqual(
      shown().map(({ text }) => text),
      turns(numbers),
    );
  });
  const { chatId, prompt } = requests.at(-1);
  assert.deepEqual(prompt, shown().slice(0, -1));
  const { messages } = await (await fetch(`${api}/${chatId}`)).json();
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
