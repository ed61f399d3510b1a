// The model and its tools. This is ordinary AI SDK code.
import { setTimeout } from "node:timers/promises"
import { createOpenAICompatible } from "@ai-sdk/openai-compatible"
import { tool } from "ai"
import { z } from "zod"

const provider = createOpenAICompatible({
  name: "model",
  baseURL: process.env.OPENAI_BASE_URL || "https://api.openai.com/v1",
  apiKey: process.env.OPENAI_API_KEY,
})

export const model = provider(process.env.OPENAI_MODEL || "gpt-5.4-mini")

export const tools = {
  timer: tool({
    description: "Wait for a number of seconds.",
    inputSchema: z.object({ seconds: z.number().min(0).max(120) }),
    async execute({ seconds }, { abortSignal }) {
      await setTimeout(1000 * seconds, undefined, { signal: abortSignal })
      return `${seconds} seconds have passed.`
    },
  }),
}
