// The page code that all web examples share: the outage banner, and safeguards for forms and buttons.

const RETRY_DELAY_MS = 1000
const REQUEST_TIMEOUT_MS = 10_000
const BANNER_STYLE = `position: fixed; z-index: 9; top: .5rem; left: 50%; translate: -50%; padding: .25rem 1rem;
  border-radius: 1rem; background: #fcd34d; color: #000; font: 500 .9rem/1.5 system-ui; pointer-events: none`

const reconnecting = new Set()
const outageListeners = new Set()

/** The attributes of a text field that must contain more than spaces. */
export const textInput = { required: true, autoComplete: "off", pattern: ".*\\S.*", title: "Enter more than spaces." }

/** Record the state of one of the page's connections. A banner is shown while any of them is `reconnecting`. */
export function reportConnection(source, state) {
  if (state === "reconnecting") reconnecting.add(source)
  else reconnecting.delete(source)
  const banner = document.getElementById("connection") ?? createBanner()
  banner.textContent = hasOutage() ? "Reconnecting…" : ""
  banner.style.cssText = hasOutage() ? BANNER_STYLE : "position: fixed"
  for (const listener of outageListeners) listener()
}

/** Return whether the banner is shown. */
export function hasOutage() {
  return reconnecting.size > 0
}

/** Call `listener` whenever `hasOutage` may have changed, until the returned function is called. */
export function watchOutage(listener) {
  outageListeners.add(listener)
  return () => outageListeners.delete(listener)
}

function createBanner() {
  const banner = document.createElement("div")
  banner.id = "connection"
  banner.setAttribute("role", "status")
  return document.body.appendChild(banner)
}

/** Get a JSON document, and retry during an outage. If the backend refuses, throw an error that has its `status`. */
export async function loadJson(url, options) {
  const source = Symbol(url)
  try {
    for (;;) {
      const answer = await askBackend(url, options)
      if (answer?.response.ok) return answer.body
      if (answer) {
        const { status } = answer.response
        const detail = answer.body?.detail
        const message = typeof detail === "string" ? detail : `The backend responded with status ${status}.`
        throw Object.assign(new Error(message), { status })
      }
      reportConnection(source, "reconnecting")
      await new Promise((resolve) => setTimeout(resolve, RETRY_DELAY_MS))
    }
  } finally {
    reportConnection(source, "connected")
  }
}

/** Return the backend's answer, or null during an outage. A response without JSON is a proxy's error page. */
async function askBackend(url, options) {
  try {
    const response = await fetch(url, { ...options, signal: AbortSignal.timeout(REQUEST_TIMEOUT_MS) })
    return response.status >= 500 ? null : { response, body: await response.json() }
  } catch {
    return null
  }
}

/**
 * The `fetch` option of `connect`. It reports a proxy's 404 as a network error, so that reads retry without a limit.
 * By default, they stop at once if the page has just loaded, because the URL may be wrong.
 */
export async function fetchBehindProxy(input, options) {
  const response = await fetch(input, options)
  const isFromBackend = response.headers.get("cache-control")?.includes("no-store")
  if (response.status === 404 && !isFromBackend) throw new TypeError("the proxy has no route to the backend")
  return response
}

/** Return whether a chat's backend has refused a message for its content or size, so that repeating it cannot help. */
export function isRefusal(error) {
  return error?.statusCode === 400 || error?.statusCode === 413
}

/** Discard the second click of a double click on a button. The first one may have put another button in its place. */
export function ignoreDoubleClicks() {
  addEventListener("click", discardRepeatedClick, { capture: true })
}

function discardRepeatedClick(event) {
  if (event.detail < 2 || !event.target.closest("button")) return
  event.preventDefault()
  event.stopPropagation()
}
