// The model and its tools. This is ordinary AI SDK code.
import { setTimeout } from "node:timers/promises"
import { createOpenAICompatible } from "@ai-sdk/openai-compatible"
import { APICallError, RetryError, tool } from "ai"
import { z } from "zod"

const PROVIDER_ERRORS: Record<number, string> = {
  401: "The model provider has rejected the API key. Check OPENAI_API_KEY.",
  404: "The model provider does not have this model. Check OPENAI_MODEL and OPENAI_BASE_URL.",
  429: "The model provider's rate limit or quota is exceeded.",
}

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

/** Return the text that pages show for a failed answer. The provider's own text can contain a part of the key. */
export function formatError(error: unknown) {
  const cause = RetryError.isInstance(error) ? error.lastError : error
  if (!APICallError.isInstance(cause)) return "The answer failed."
  const status = cause.statusCode ?? 0
  if (status < 400) return "The connection to the model provider has failed. Check OPENAI_BASE_URL."
  return PROVIDER_ERRORS[status] ?? `The model provider has responded with status ${status}.`
}
