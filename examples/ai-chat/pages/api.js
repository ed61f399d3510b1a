// Requests. A page sends messages to the backend, but reads them from the cluster, which outlives the backend.
export const config = await (await fetch("/api/config")).json()
const origin = await chooseOrigin(new URL(config.readUrl))

// A browser opens at most six HTTP/1.1 connections to a host, across all tabs, and each live read holds one.
// On this machine, each tab therefore reads from its own NAME.localhost. In production, use HTTP/2 instead.
async function chooseOrigin(url) {
  if (url.protocol !== "http:" || !["127.0.0.1", "localhost"].includes(url.hostname)) return url.origin
  const alias = `http://tab-${Math.random().toString(36).slice(2)}.localhost:${url.port}`
  // Some browsers cannot resolve such names.
  return fetch(alias, { method: "HEAD", mode: "no-cors" }).then(
    () => alias,
    () => url.origin,
  )
}

export function streamUrl(path, params = {}) {
  const query = new URLSearchParams(params)
  if (config.readToken) query.set("access_token", config.readToken)
  return `${origin}/v1/stream${path}?${query}`
}

// `tail` returns the newest turns, however long the chat is.
export async function readHistory(id, count) {
  const response = await fetch(streamUrl(`/chats/${id}`, { tail: count }))
  if (!response.ok) throw new Error((await response.json()).error.message)
  const { headers } = response
  return {
    turns: await response.json(),
    offset: headers.get("Stream-Start-Offset"),
    hasMore: !headers.has("Stream-At-Start"),
  }
}

export async function post(url, options) {
  const response = await fetch(url, { method: "POST", ...options }).catch(() => {
    throw new Error("The backend is unreachable. Restart it, and send your message again.")
  })
  if (!response.ok) throw new Error(`The backend failed with status ${response.status}.`)
  return response
}
