// Requests to the backend. The browser adds the session cookie.

async function request(path, options) {
  const response = await fetch(`/api${path}`, options)
  if (response.status === 401) location.replace("/?login") // The session has ended, possibly in another tab.
  if (!response.ok) {
    const { detail } = await response.json().catch(() => ({}))
    throw new Error(typeof detail === "string" ? detail : `The backend responded with status ${response.status}.`)
  }
  return response.status === 204 ? null : response.json()
}

export const get = (path) => request(path)

export const post = (path, body = {}) =>
  request(path, { method: "POST", headers: { "Content-Type": "application/json" }, body: JSON.stringify(body) })

export const chatPath = (id) => `/chat/${encodeURIComponent(id)}`

export const pageUrl = (id) => `/?chat=${encodeURIComponent(id)}`
