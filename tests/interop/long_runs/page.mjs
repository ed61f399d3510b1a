// A page with createChat. It runs one command for each line of its input, and then prints what it shows.
import { createInterface } from "node:readline";
import { Chat } from "@ai-sdk/react";
import { createChat } from "durable-streams-cluster/ai-sdk";

let backendUrl = process.argv[2];
const chat = createChat(Chat, { id: "c1", fetch: (path, init) => fetch(new URL(path, backendUrl), init) });
chat.connect();

for await (const line of createInterface({ input: process.stdin })) {
  const [command, argument] = JSON.parse(line);
  if (command === "send") chat.sendMessage({ text: argument });
  if (command === "stop") chat.stop();
  // Like a load balancer, this moves only new requests.
  if (command === "route") backendUrl = argument;
  console.log(JSON.stringify({ messages: chat.messages, status: chat.status }));
}
process.exit();
