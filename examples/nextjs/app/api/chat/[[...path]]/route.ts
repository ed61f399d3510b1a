// The chat's backend: sending, resuming, stopping, the history, the list of chats and sharing.
import { convertToModelMessages, stepCountIs, streamText } from "ai"
import { createChatHandler } from "durable-streams-cluster/server/ai-sdk"
import { after } from "next/server"
import { cluster } from "@/lib/cluster"
import { formatError, model, tools } from "@/lib/model"
import { getUser } from "@/lib/session"

const handler = createChatHandler({
  cluster,
  async authenticate(request) {
    const user = await getUser()
    const pageUser = request.headers.get("Page-User")
    // The cookie can be that of a later login in another tab.
    return user && (pageUser === null || pageUser === encodeURIComponent(user)) ? user : null
  },
  shareSecret: process.env.SESSION_SECRET,
  // Next.js then finishes each answer before it exits, even if the page has disconnected.
  waitUntil: after,
  // The short lease shows a killed backend quickly. Keep the default in production, where pauses are more common.
  leaseSeconds: 5,
  async generate({ messages, signal }) {
    const prompt = await convertToModelMessages(messages)
    const result = streamText({ model, tools, prompt, stopWhen: stepCountIs(5), abortSignal: signal })
    return result.toUIMessageStream({ onError: formatError })
  },
})

export { handler as DELETE, handler as GET, handler as POST }
