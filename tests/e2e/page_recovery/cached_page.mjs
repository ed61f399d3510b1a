// The page of test_page_cache.py. Each function in `readers` starts to read, and returns a getter of the shown texts.
import { Chat } from "@ai-sdk/react";
import { ChatClient } from "@tanstack/ai-client";
import { connect } from "durable-streams-cluster";
import { createChat } from "durable-streams-cluster/ai-sdk";
import { chatConnection } from "durable-streams-cluster/tanstack";

let openRequestCount = 0;
globalThis.errors = [];

// A browser freezes a page after it has entered the cache.
document.addEventListener("freeze", () => {
  globalThis.openRequestsAtFreeze = openRequestCount;
});

/** Send a request, and count it as open until its body has ended. */
async function fetch(url, init) {
  openRequestCount++;
  let bodyEnded;
  try {
    const response = await globalThis.fetch(url, init);
    if (response.status === 204) return response;
    const { readable, writable } = new TransformStream();
    bodyEnded = response.body.pipeTo(writable);
    return new Response(readable, response);
  } finally {
    Promise.allSettled([bodyEnded]).then(() => openRequestCount--);
  }
}

function onError(error) {
  globalThis.errors.push(String(error));
}

function listTexts(messages) {
  return messages.map(({ parts }) => parts.map((part) => part.text ?? part.content ?? "").join(""));
}

globalThis.readers = {
  connect(url) {
    let text = "";
    async function follow() {
      for await (const event of connect({ url, fetch, onRetry: onError }).followStream("words", { offset: "-1" })) {
        text += event.data.join("");
      }
    }
    follow().catch(onError);
    return () => [text];
  },

  "ai-sdk"(api, id) {
    const chat = createChat(Chat, { id, api, fetch, onError });
    chat.connect();
    chat.sendMessage({ text: "Count." });
    return () => listTexts(chat.messages);
  },

  tanstack(api, id) {
    const connection = chatConnection({ api: `${api}/${id}`, fetch });
    const client = new ChatClient({ threadId: id, connection, onError });
    client.subscribe();
    client.sendMessage("Count.");
    return () => listTexts(client.getMessages());
  },
};

globalThis.followLink = (href) => {
  const link = document.createElement("a");
  link.href = href;
  document.body.append(link);
  link.click();
};
