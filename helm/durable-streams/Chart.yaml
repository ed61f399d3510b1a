apiVersion: v2
name: durable-streams
description: A Raft-replicated Durable Streams cluster with stateless HTTP gateways.
type: application
version: 0.1.0
appVersion: "0.1.0"
kubeVersion: ">=1.27.0-0"
keywords: [durable-streams, streaming, event-log, raft, server-sent-events]
sources:
  - https://github.com/durable-streams/durable-streams
maintainers:
  - name: The durable-streams-cluster authors
annotations:
  artifacthub.io/license: Apache-2.0
  artifacthub.io/category: streaming-messaging
  artifacthub.io/links: |
    - name: Protocol specification
      url: https://github.com/durable-streams/durable-streams/blob/main/PROTOCOL.md
  artifacthub.io/changes: |
    - kind: added
      description: Initial release.
