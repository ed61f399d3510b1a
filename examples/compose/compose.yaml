# Three nodes and a gateway on one machine: make image && docker compose -f examples/compose/compose.yaml up
# Then: curl -X PUT http://127.0.0.1:4537/v1/stream/hello -H 'Content-Type: text/plain' -d 'hello world'
#
# To require tokens, add tokens.yaml from this directory.
# This example shows how nodes discover each other. It does not survive the loss of the machine; for that, run each
# node on a separate machine with its own Compose file.
name: durable-streams

x-node: &node
  image: durable-streams:0.1.0
  pull_policy: never
  restart: unless-stopped
  read_only: true
  tmpfs: [/tmp]
  stop_grace_period: 40s
  healthcheck:
    test: [CMD, python3, -c, "import urllib.request; urllib.request.urlopen('http://127.0.0.1:4440/livez')"]
    interval: 10s

x-settings: &settings
  DURABLE_STREAMS_INITIAL_CLUSTER: n1=n1:4439,n2=n2:4439,n3=n3:4439
  DURABLE_STREAMS_DATA_DIR: /data
  DURABLE_STREAMS_HTTP: 0.0.0.0:4437
  DURABLE_STREAMS_GRPC: 0.0.0.0:4438
  DURABLE_STREAMS_PEER: 0.0.0.0:4439
  DURABLE_STREAMS_OPS: 0.0.0.0:4440
  # Any client on the Compose network can read and write. Only the gateway is published, and only on localhost.
  DURABLE_STREAMS_ALLOW_UNAUTHENTICATED: "true"
  # Accept only IP addresses and local names in Host, from all clients. Browsers are checked even without this.
  DURABLE_STREAMS_CHECK_HOST: "true"

services:
  n1:
    <<: *node
    command: [serve]
    environment: {<<: *settings, DURABLE_STREAMS_NODE: n1, DURABLE_STREAMS_ADVERTISE: n1}
    volumes: [n1:/data]
  n2:
    <<: *node
    command: [serve]
    environment: {<<: *settings, DURABLE_STREAMS_NODE: n2, DURABLE_STREAMS_ADVERTISE: n2}
    volumes: [n2:/data]
  n3:
    <<: *node
    command: [serve]
    environment: {<<: *settings, DURABLE_STREAMS_NODE: n3, DURABLE_STREAMS_ADVERTISE: n3}
    volumes: [n3:/data]
  gateway:
    <<: *node
    command: [gateway]
    environment:
      DURABLE_STREAMS_TARGET: n1:4438,n2:4438,n3:4438
      DURABLE_STREAMS_HTTP: 0.0.0.0:4537
      DURABLE_STREAMS_OPS: 0.0.0.0:4440
      DURABLE_STREAMS_ALLOW_UNAUTHENTICATED: "true"
      DURABLE_STREAMS_CHECK_HOST: "true"
    ports: ["127.0.0.1:4537:4537"]

volumes:
  n1:
  n2:
  n3:
