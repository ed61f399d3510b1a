// Scripted responses for the real OpenAI Responses and Anthropic adapters. No live provider is called.
//
// An answer has two steps, each with reasoning, a hosted search and text. The first one also calls a local tool. Every
// ID and signature that refers to the provider's state contains `stateN`, where N is the step.
import { createAnthropicChat } from "@tanstack/ai-anthropic";
import { createOpenaiChat } from "@tanstack/ai-openai";

const ARGUMENT_DELTAS = ['{"city":', '"Oslo"}'];
const textDeltas = (step) => [`Step${step}`, " text"];

function* scriptOpenai(step) {
  const response = { id: `resp_state${step}`, model: "gpt-5-mini", output: [] };
  function* output(item, result, deltaType, deltas = []) {
    const output_index = response.output.length;
    yield { type: "response.output_item.added", output_index, item: { ...item, status: "in_progress" } };
    const position = { item_id: item.id, output_index, content_index: 0, summary_index: 0 };
    for (const delta of deltas) yield { type: `response.${deltaType}.delta`, ...position, delta };
    if (result.arguments) yield { type: `response.${deltaType}.done`, ...position, ...result };
    response.output.push({ ...item, ...result, status: "completed" });
    yield { type: "response.output_item.done", output_index, item: response.output.at(-1) };
  }
  yield { type: "response.created", response: { ...response, output: [] } };
  const reasoning = { summary: [{ type: "summary_text", text: "Hm" }], encrypted_content: `signed_state${step}` };
  yield* output({ type: "reasoning", id: `rs_state${step}`, summary: [] }, reasoning, "reasoning_summary_text", ["Hm"]);
  yield* output({ type: "web_search_call", id: `ws_state${step}`, action: { type: "search", query: "Oslo" } }, {});
  const message = { type: "message", id: `msg_state${step}`, role: "assistant", content: [] };
  const content = [{ type: "output_text", text: textDeltas(step).join(""), annotations: [] }];
  yield* output(message, { content }, "output_text", textDeltas(step));
  if (step === 0) {
    const call = { type: "function_call", id: "fc_state0", call_id: "call_visit", name: "visit", arguments: "" };
    yield* output(call, { arguments: ARGUMENT_DELTAS.join("") }, "function_call_arguments", ARGUMENT_DELTAS);
  }
  yield { type: "response.completed", response: { ...response, status: "completed" } };
}

function* scriptAnthropic(step) {
  let index = 0;
  function* block(content_block, deltas = []) {
    yield { type: "content_block_start", index, content_block };
    for (const delta of deltas) yield { type: "content_block_delta", index, delta };
    yield { type: "content_block_stop", index };
    index++;
  }
  const usage = { input_tokens: 1, output_tokens: 1 };
  const input = ARGUMENT_DELTAS.map((partial_json) => ({ type: "input_json_delta", partial_json }));
  const texts = textDeltas(step).map((text) => ({ type: "text_delta", text }));
  yield { type: "message_start", message: { id: `msg_state${step}`, role: "assistant", content: [], usage } };
  yield* block({ type: "thinking", thinking: "" }, [
    { type: "thinking_delta", thinking: "Hm" },
    { type: "signature_delta", signature: `signed_state${step}` },
  ]);
  yield* block({ type: "server_tool_use", id: `srvtoolu_state${step}`, name: "web_search", input: {} }, input);
  yield* block({ type: "web_search_tool_result", tool_use_id: `srvtoolu_state${step}`, content: [] });
  yield* block({ type: "text", text: "" }, texts);
  if (step === 0) yield* block({ type: "tool_use", id: "call_visit", name: "visit", input: {} }, input);
  yield { type: "message_delta", delta: { stop_reason: step === 0 ? "tool_use" : "end_turn" }, usage };
  yield { type: "message_stop" };
}

export const PROVIDERS = {
  openai: {
    script: scriptOpenai,
    keptState: "signed_state",
    createAdapter: (fetch) => createOpenaiChat("gpt-5-mini", "none", { fetch, maxRetries: 0 }),
    findCalls: ({ input }) => ({
      calls: input
        .filter(({ type }) => type === "function_call")
        .map((call) => ({ id: call.call_id, input: JSON.parse(call.arguments) })),
      resultIds: input.filter(({ type }) => type === "function_call_output").map((result) => result.call_id),
    }),
  },
  anthropic: {
    script: scriptAnthropic,
    // This version of the adapter puts signatures in `STEP_FINISHED`, where TanStack AI 1.x ignores them.
    keptState: "srvtoolu_state",
    createAdapter: (fetch) => createAnthropicChat("claude-sonnet-4-5", "none", { fetch, maxRetries: 0 }),
    findCalls({ messages }) {
      const blocks = messages.flatMap(({ content }) => content);
      return {
        calls: blocks.filter(({ type }) => type?.endsWith("tool_use")),
        resultIds: blocks.flatMap((block) => block.tool_use_id ?? []),
      };
    },
  },
};
