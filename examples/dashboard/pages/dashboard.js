// The page only displays rows. It never adds up readings, so it shows the same totals after a reload or an outage.

import { createStateSchema } from "@durable-streams/state/db"
import { connect } from "durable-streams-cluster"
import { connectStreamDB } from "durable-streams-cluster/stream-db"
import { fetchBehindProxy, loadJson, reportConnection } from "examples-shared"

const CHART_MS = 30_000
const SAMPLE_MS = 1000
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

function takeSample() {
  // While nothing arrives, the page cannot tell idle devices from a stall. What arrives next counts for that whole time.
  const [previous, last] = samples.slice(-2)
  if (last && last.sent === previous.sent && last.counted === previous.counted) samples.pop()
  const atMs = performance.now()
  samples.push({ atMs, sent: sum(sent, "events"), counted: sum(totals, "events") })
  while (samples[1]?.atMs < atMs - CHART_MS) samples.shift()
}

/** Return the rate between each two samples. A total falls when its streams are deleted. */
function listRates(name) {
  return samples.slice(1).map((end, index) => {
    const start = samples[index]
    return { start, end, rate: (1000 * Math.max(0, end[name] - start[name])) / (end.atMs - start.atMs) }
  })
}

function renderChart() {
  if (isReconnecting) return // The rates are unknown, not zero.
  takeSample()
  const peak = Math.ceil(Math.max(150, ...[...listRates("sent"), ...listRates("counted")].map(({ rate }) => rate)))
  show("peak", peak)
  const leftMs = Math.max(samples[0].atMs, samples.at(-1).atMs - CHART_MS)
  for (const name of ["sent", "counted"]) {
    const points = listRates(name).flatMap(({ start, end, rate }) => {
      const times = [Math.min(start.atMs + SAMPLE_MS, end.atMs), end.atMs]
      return times.map((atMs) => `${Math.max(0, atMs - leftMs) / CHART_MS},${1 - rate / peak}`)
    })
    document.querySelector(`polyline.${name}`).setAttribute("points", points.join(" "))
  }
}

totals.subscribeChanges(renderTotals)
sent.subscribeChanges(renderTotals)
renderTotals()
setInterval(renderChart, SAMPLE_MS)
