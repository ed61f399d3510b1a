// Scripted responses of OpenAI's Responses API and Anthropic's Messages API, for the real provider packages.
//
// Each ID and signature that belongs to the provider's response number N contains `stateN`.
import { anthropic, createAnthropic } from "@ai-sdk/anthropic";
import { createOpenAI, openai } from "@ai-sdk/openai";

const USAGE = { input_tokens: 1, output_tokens: 1 };
const INPUT_PIECES = ['{"city":', '"Oslo"}'];
const textPieces = (step) => [`Step ${step}`, " says this."];

export function toEventStream(events) {
  const text = events.map((event) => `data: ${JSON.stringify(event)}\n\n`).join("");
  return new Response(text, { headers: { "content-type": "text/event-stream" } });
}

function openaiResponse(step, toolName) {
  const events = [{ type: "response.created", response: { id: `resp_state${step}`, created_at: 1, model: "m" } }];
  let itemCount = 0;
  function addItem(type, fields, updates = [], finalFields = {}) {
    const output_index = itemCount++;
    const item = { type, id: `${type}_state${step}`, status: "in_progress", ...fields };
    events.push(
      { type: "response.output_item.added", output_index, item },
      ...updates.map((update) => ({ ...update, output_index, item_id: item.id })),
      { type: "response.output_item.done", output_index, item: { ...item, status: "completed", ...finalFields } },
    );
  }
  const deltas = (name, pieces) => pieces.map((delta) => ({ type: `response.${name}.delta`, delta }));
  addItem("reasoning", {}, [
    { type: "response.reasoning_summary_part.added", summary_index: 0 },
    { type: "response.reasoning_summary_text.delta", summary_index: 0, delta: "Thinking" },
    { type: "response.reasoning_summary_part.done", summary_index: 0 },
  ]);
  addItem("web_search_call", {}, [], { action: { type: "search", query: "weather" } });
  addItem("message", {}, deltas("output_text", textPieces(step)));
  if (toolName === "mcp") {
    addItem("mcp_approval_request", { server_label: "shop", name: "buy", arguments: "{}" });
  } else {
    const call = { call_id: `call_${step}`, name: toolName, arguments: "" };
    addItem("function_call", call, deltas("function_call_arguments", INPUT_PIECES), {
      arguments: INPUT_PIECES.join(""),
    });
  }
  return [...events, { type: "response.completed", response: { usage: USAGE } }];
}

/** Return the events of a response. Without a tool, it ends with its text. */
export function anthropicResponse(step, toolName) {
  const events = [
    { type: "message_start", message: { id: `msg_${step}`, model: "m", role: "assistant", usage: USAGE } },
  ];
  let blockCount = 0;
  function addBlock(content_block, deltas = []) {
    const index = blockCount++;
    events.push(
      { type: "content_block_start", index, content_block },
      ...deltas.map((delta) => ({ type: "content_block_delta", index, delta })),
      { type: "content_block_stop", index },
    );
  }
  const inputDeltas = (pieces) => pieces.map((partial_json) => ({ type: "input_json_delta", partial_json }));
  addBlock({ type: "thinking", thinking: "" }, [
    { type: "thinking_delta", thinking: "Thinking" },
    { type: "signature_delta", signature: `reasoning_state${step}` },
  ]);
  const id = `web_search_call_state${step}`;
  addBlock({ type: "server_tool_use", id, name: "web_search", input: {} }, inputDeltas(['{"query":', '"weather"}']));
  addBlock({ type: "web_search_tool_result", tool_use_id: id, content: [] });
  addBlock(
    { type: "text", text: "" },
    textPieces(step).map((text) => ({ type: "text_delta", text })),
  );
  if (toolName) {
    addBlock({ type: "tool_use", id: `call_${step}`, name: toolName, input: {} }, inputDeltas(INPUT_PIECES));
  }
  return [
    ...events,
    { type: "message_delta", delta: { stop_reason: toolName ? "tool_use" : "end_turn" }, usage: USAGE },
    { type: "message_stop" },
  ];
}

const isReasoningItem = ({ id }) => id?.startsWith("reasoning_");

const OPENAI = {
  createModel: (fetch) => createOpenAI({ apiKey: "none", fetch })("gpt-5-mini"),
  hostedTools: {
    web_search: openai.tools.webSearch({}),
    mcp: openai.tools.mcp({ serverLabel: "shop", serverUrl: "https://shop.example", requireApproval: "always" }),
  },
  errorEvent: {
    type: "error",
    sequence_number: 0,
    error: { type: "server_error", code: "server_error", message: "Failed" },
  },
  endsWithInput: ({ input }) => input.at(-1).role === "user" || input.at(-1).type === "function_call_output",
  listCalls: ({ input }) => input.filter(({ type }) => type === "function_call").map((item) => item.call_id),
  listCallsWithoutReasoning({ input }) {
    const turn = input.slice(input.findLastIndex(({ role }) => role === "user"));
    return turn.filter(({ type }, index) => type === "function_call" && !turn.slice(0, index).some(isReasoningItem));
  },
  listResults: ({ input }) => input.filter(({ type }) => type === "function_call_output").map((item) => item.call_id),
};

const blocksOf = (request, suffix) =>
  request.messages.flatMap(({ content }) => content).filter(({ type }) => type.endsWith(suffix));

const ANTHROPIC = {
  createModel: (fetch) => createAnthropic({ apiKey: "none", fetch })("claude-sonnet-4-5"),
  hostedTools: { web_search: anthropic.tools.webSearch_20250305({}) },
  errorEvent: { type: "error", error: { type: "overloaded_error", message: "Failed" } },
  endsWithInput: ({ messages }) => messages.at(-1).role === "user",
  listCalls: (request) => blocksOf(request, "tool_use").map((block) => block.id),
  listCallsWithoutReasoning({ messages }) {
    const turn = messages.slice(messages.findLastIndex(({ role, content }) => role === "user" && content[0].text));
    const unsigned = turn.filter(({ content }) => content[0].type !== "thinking");
    return blocksOf({ messages: unsigned }, "tool_use");
  },
  listResults: (request) => blocksOf(request, "tool_result").map((block) => block.tool_use_id),
};

/** Each script ends with a request for an approval, which the user ignores. */
export const SCRIPTS = {
  OpenAI: { ...OPENAI, responses: [openaiResponse(0, "weather"), openaiResponse(1, "book")] },
  "OpenAI with a hosted approval": { ...OPENAI, responses: [openaiResponse(0, "mcp")], hasHostedApproval: true },
  Anthropic: { ...ANTHROPIC, responses: [anthropicResponse(0, "weather"), anthropicResponse(1, "book")] },
};
