// The packages of a page. test_ai_sdk.py copies this file next to each major version of the AI SDK.
export * from "ai";
export { createChat, directFetch } from "durable-streams-cluster/ai-sdk";
