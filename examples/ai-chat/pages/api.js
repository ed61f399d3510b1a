// Requests to the backend. The browser adds the session cookie.

let isDeletingAccount = false

/** Names the page's user, so that the backend refuses the page after another user has logged in from another tab. */
export const userHeaders = {}

async function request(path, options) {
  const response = await fetch(`/api${path}`, { ...options, headers: { ...userHeaders, ...options?.headers } })
  // The session has ended, possibly in another tab.
  if (response.status === 401 && !isDeletingAccount) location.replace("/?login")
  if (!response.ok) {
    const { detail } = await response.json().catch(() => ({}))
    const message = typeof detail === "string" ? detail : `The backend responded with status ${response.status}.`
    throw Object.assign(new Error(message), { status: response.status })
  }
  return response.status === 204 ? null : response.json()
}

export const get = (path) => request(path)

export const post = (path, body = {}) =>
  request(path, { method: "POST", headers: { "Content-Type": "application/json" }, body: JSON.stringify(body) })

export async function loadSession() {
  const session = await get("/session")
  userHeaders["Page-User"] = encodeURIComponent(session.user)
  return session
}

export async function deleteAccount() {
  if (!confirm("Delete all of your chats and tasks permanently?")) return
  isDeletingAccount = true // The session ends first, but this page must stay to report a failure.
  await post("/delete-account").catch(() => alert("The deletion is incomplete. Log in and try again."))
  location.replace("/?login")
}

export const pageUrl = (id) => `/?chat=${encodeURIComponent(id)}`
