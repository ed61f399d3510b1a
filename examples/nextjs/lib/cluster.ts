import { Cluster } from "durable-streams-cluster/server"

export const cluster = new Cluster({
  url: process.env.DURABLE_STREAMS_URL?.split(",") ?? "http://127.0.0.1:4437",
  signingKey: process.env.DURABLE_STREAMS_SIGNING_KEY,
})
