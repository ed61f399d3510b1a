// Next.js runs this file once in the browser, before a page becomes interactive.
import { ignoreDoubleClicks, loadJson } from "examples-shared"

const HEALTH_INTERVAL_MS = 3000

/** Show the banner soon after the cluster fails. The chat routes hide an outage for up to 30 seconds while they retry. */
async function watchHealth() {
  if (!document.hidden) await loadJson("/api/health").catch(console.warn)
  setTimeout(watchHealth, HEALTH_INTERVAL_MS)
}

ignoreDoubleClicks()
setTimeout(watchHealth, HEALTH_INTERVAL_MS)
