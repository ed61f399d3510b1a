// A chat whose `authenticate` uses `cookies()`, and removes a member at its third call for the same request.
import { createChatHandler } from "durable-streams-cluster/server/ai-sdk";
import { cookies } from "next/headers";
import { after } from "next/server";
import { cluster } from "@/lib/cluster";

const callCounts = new WeakMap<Request, number>();
let finishAnswer = () => {};

const handler = createChatHandler({
  cluster,
  api: "/api/team",
  prefix: "team-chats",
  waitUntil: after,
  async authenticate(request) {
    const user = (await cookies()).get("member")?.value;
    const callCount = (callCounts.get(request) ?? 0) + 1;
    callCounts.set(request, callCount);
    if (callCount < 3) return { tenant: "team", user };
    if (user === "removed") return null;
    finishAnswer();
    return { tenant: "team", user };
  },
  async *generate() {
    await new Promise<void>((resolve) => (finishAnswer = resolve));
    yield { type: "finish" };
  },
});

export { handler as GET, handler as POST };
