// Requests to the backend. The browser adds the session cookie.
import { loadJson } from "examples-shared"

const OUTAGE_TEXT = "The request failed during an outage. Try again."
const SEND_TIMEOUT_MS = 20_000

let isDeletingAccount = false

/** Names the page's user, so that the backend refuses the page after another user has logged in from another tab. */
export const userHeaders = {}

/** Throw the error of a request. If the session has ended, possibly in another tab, also open the login form. */
function fail(error) {
  // The login form returns to this chat.
  if (error.status === 401 && !isDeletingAccount) location.replace(`/?login=${encodeURIComponent(location.search)}`)
  throw error
}

/** Return whether an HTTP status means an outage. Only a proxy responds with 404 to the routes of this page. */
const isOutage = (status) => status === 404 || status >= 500

/** Return the reason in the body of a refusal. FastAPI sends JSON, the chat routes plain text, and a proxy HTML. */
function parseRefusal(body) {
  if (body.startsWith("<"))
    return new DOMParser().parseFromString(body, "text/html").title || "The request was refused."
  if (!body.startsWith('{"detail"')) return body
  const { detail } = JSON.parse(body)
  return Array.isArray(detail) ? detail[0].msg : detail
}

/** Return the text to show for an error of `useChat`. */
export function describeChatError(error) {
  const isNetworkError = error instanceof TypeError || error instanceof DOMException
  return isNetworkError || isOutage(error.statusCode) ? OUTAGE_TEXT : parseRefusal(error.message)
}

/** Send a change once. A retry could apply it twice, so the user decides. */
async function send(method, path, body) {
  const headers = { ...userHeaders, "Content-Type": "application/json" }
  const options = { method, headers, body: JSON.stringify(body), signal: AbortSignal.timeout(SEND_TIMEOUT_MS) }
  const response = await fetch(`/api${path}`, options).catch(() => null)
  if (!response || isOutage(response.status)) {
    loadJson("/api/session").catch(() => {}) // This shows the banner until the backend responds, even with a refusal.
    throw new Error(OUTAGE_TEXT)
  }
  if (!response.ok) fail(Object.assign(new Error(parseRefusal(await response.text())), { status: response.status }))
}

/** Load a document. During an outage, the call waits, and the page shows a banner. */
export const get = (path) => loadJson(`/api${path}`, { headers: userHeaders }).catch(fail)

export const post = (path, body = {}) => send("POST", path, body)

export const remove = (path) => send("DELETE", path)

export async function loadSession() {
  const session = await get("/session")
  userHeaders["Page-User"] = encodeURIComponent(session.user)
  return session
}

export async function deleteAccount() {
  if (!confirm("Delete your private chats and tasks permanently? Your questions in the team chat remain.")) return
  isDeletingAccount = true // The session ends first, but this page must stay to report a failure.
  await post("/delete-account").then(
    () => location.replace("/?login"),
    () => alert("The deletion is incomplete. Try again, after a new login if necessary."),
  )
  isDeletingAccount = false
}

export const pageUrl = (id) => `/?chat=${encodeURIComponent(id)}`
