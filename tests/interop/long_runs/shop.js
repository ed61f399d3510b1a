// The application's own code, which the guide's JavaScript backend imports.
import { jsonSchema, tool } from "ai";
import { Cluster } from "durable-streams-cluster/server";

export const cluster = new Cluster({ url: process.env.CLUSTER_URL, token: process.env.TOKEN });
export const authenticate = () => process.env.CHAT_USER;
export const beforeSend = () => {};
export const sendInvoice = tool({
  inputSchema: jsonSchema({ type: "object", properties: { number: { type: "integer" } } }),
  async execute({ number }, { abortSignal }) {
    const response = await fetch(process.env.TOOL_URL, { method: "POST", body: String(number), signal: abortSignal });
    return response.text();
  },
});
