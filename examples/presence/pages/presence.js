// This window's row on the board. Each heartbeat carries the whole row, so it also restores a row that has expired.
// The backend deletes the row when the heartbeats stop.

import { reportConnection } from "examples-shared"
import { org, request } from "./db.js"

const HEARTBEAT_INTERVAL_MS = 3000
const TASK_KEY = `task-${org}`

export const me = crypto.randomUUID() // It is not stored, because a duplicated tab would share it.

export function join(task) {
  sessionStorage[TASK_KEY] = task
  sendHeartbeat()
}

async function sendHeartbeat() {
  const task = sessionStorage[TASK_KEY]
  if (task === undefined) return
  const name = sessionStorage.name?.trim() || "Me"
  try {
    await request("PUT", `members/${me}`, { name, task }, HEARTBEAT_INTERVAL_MS)
    reportConnection("heartbeat", "connected")
  } catch {
    // The next heartbeat replaces this one. An idle read would take much longer to detect a lost network.
    reportConnection("heartbeat", "reconnecting")
  }
}

// A background tab may run its own timers only once a minute. A worker's timers are not throttled.
const timer = new Blob([`setInterval(() => postMessage(null), ${HEARTBEAT_INTERVAL_MS})`], { type: "text/javascript" })
new Worker(URL.createObjectURL(timer)).onmessage = sendHeartbeat
sendHeartbeat()

// This only saves the wait for the timeout.
addEventListener("pagehide", () => request("DELETE", `members/${me}`).catch(() => {}))
