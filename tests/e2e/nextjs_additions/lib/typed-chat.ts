// The types that `createChat` infers. `next build` checks this file, and nothing runs it.
import { Chat, useChat } from "@ai-sdk/react";
import { DefaultChatTransport, lastAssistantMessageIsCompleteWithToolCalls, type UIMessage } from "ai";
import { createChat } from "durable-streams-cluster/ai-sdk";

type Tools = { locate: { input: { precision: number }; output: string } };
type MyMessage = UIMessage<{ tokens: number }, { progress: number }, Tools>;

const plain = createChat(Chat, {
  id: "plain",
  headers: async () => ({ authorization: "token" }),
  onToolCall: ({ toolCall }) => void (toolCall.toolCallId satisfies string),
});
plain.messages satisfies UIMessage[];
// @ts-expect-error There is no such field.
plain.messages[0].content;
// @ts-expect-error There is no such state.
plain.connect((state) => state === "offline");

const typed = createChat(Chat<MyMessage>, {
  id: "typed",
  sendAutomaticallyWhen: lastAssistantMessageIsCompleteWithToolCalls,
  onData: (part) => part.data satisfies number,
  onToolCall({ toolCall }) {
    if (toolCall.dynamic) return;
    const { toolName: tool, toolCallId, input } = toolCall;
    input.precision satisfies number;
    typed.addToolOutput({ tool, toolCallId, output: "Oslo" });
    // @ts-expect-error The output is a string.
    typed.addToolOutput({ tool, toolCallId, output: 1 });
  },
});

export function useTokenCount(): number | undefined {
  return useChat({ chat: typed }).messages[0].metadata?.tokens;
}

// @ts-expect-error The ID is required.
createChat(Chat, {});
// @ts-expect-error `createChat` creates the transport.
createChat(Chat, { id: "plain", transport: new DefaultChatTransport() });
