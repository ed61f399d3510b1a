// The page only displays rows. It never adds up readings, so it shows the same totals after a reload or an outage.

import { createStateSchema } from "@durable-streams/state/db"
import { connect } from "durable-streams-cluster"
import { connectStreamDB } from "durable-streams-cluster/stream-db"
import { fetchBehindProxy, loadJson, reportConnection } from "examples-shared"

const CHART_SECONDS = 30
// This schema accepts any row.
const schema = { "~standard": { version: 1, vendor: "dashboard", validate: (value) => ({ value }) } }
const samples = []
let isReconnecting = false
const connection = connect({ url: await loadJson("/api/stream-roots"), fetch: fetchBehindProxy, onStateChange })

function onStateChange(state) {
  reportConnection("streams", state)
  isReconnecting = state === "reconnecting"
}

function onError(error) {
  document.querySelector("[role=alert]").textContent = `The dashboard has stopped: ${error.message}`
}

async function followRows(path, type) {
  const state = createStateSchema({ rows: { schema, type, primaryKey: "path" } })
  const db = connectStreamDB({ connection, path, state, onError })
  await db.preload()
  return db.collections.rows
}

const totals = await followRows("dashboard/totals", "total")
const sent = await followRows("dashboard/sent", "sent")

function sum(rows, field) {
  return rows.toArray.reduce((result, row) => result + row[field], 0)
}

function show(id, number) {
  document.getElementById(id).textContent = number.toLocaleString("en")
}

function renderTotals() {
  show("sent", sum(sent, "events"))
  show("counted", sum(totals, "events"))
  show("energy", sum(totals, "energy_wh"))
  const table = document.querySelector("tbody")
  table.replaceChildren()
  for (const path of [...sent.keys()].sort()) {
    const total = totals.get(path) ?? { events: 0, energy_wh: 0 }
    const row = table.insertRow()
    for (const value of [path.split("/").at(-1), sent.get(path).events, total.events, total.energy_wh]) {
      row.insertCell().textContent = value.toLocaleString("en")
    }
  }
}

function renderChart() {
  if (isReconnecting) return // The rates are unknown, not zero.
  samples.push({ sent: sum(sent, "events"), counted: sum(totals, "events") })
  if (samples.length > CHART_SECONDS + 1) samples.shift()
  // A total falls when its streams are deleted.
  const rates = (name) => samples.slice(1).map((sample, index) => Math.max(0, sample[name] - samples[index][name]))
  const peak = Math.max(150, ...rates("sent"), ...rates("counted"))
  show("peak", peak)
  for (const name of ["sent", "counted"]) {
    const points = rates(name).map((rate, second) => `${second / (CHART_SECONDS - 1)},${1 - rate / peak}`)
    document.querySelector(`polyline.${name}`).setAttribute("points", points.join(" "))
  }
}

totals.subscribeChanges(renderTotals)
sent.subscribeChanges(renderTotals)
renderTotals()
setInterval(renderChart, 1000)
