# An override for compose.yaml that requires a token on every client request:
#   export SIGNING_KEY=$(openssl rand -hex 32)
#   docker compose -f examples/compose/compose.yaml -f examples/compose/tokens.yaml up
# Mint a one-hour token with full access, and send it as "Authorization: Bearer ...":
#   docker compose -p durable-streams exec gateway durable-streams token mint --auth-file /etc/streams/auth.toml --all '*' --ttl 1h
#
# docs/operations/auth-file.md describes the auth file. Traffic between nodes stays unauthenticated on the private
# Compose network. Across machines, use peer certificates: see `durable-streams secure`.
x-auth: &auth
  environment: {DURABLE_STREAMS_AUTH_FILE: /etc/streams/auth.toml}
  configs: [{source: auth, target: /etc/streams/auth.toml}]

services:
  n1: *auth
  n2: *auth
  n3: *auth
  gateway: *auth

configs:
  auth:
    content: |
      [signing]
      keys = ["${SIGNING_KEY:?generate one with openssl rand -hex 32 and export it}"]
