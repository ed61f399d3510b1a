# The documentation site: `make docs` builds it into build/site, and `make docs-serve` previews it.
site_name: durable-streams-cluster
site_description: A Raft-replicated Durable Streams server, with an HTTP gateway and a client SDK.
site_dir: build/site

# `make docs` builds in strict mode, where every warning is an error.
validation:
  omitted_files: warn
  absolute_links: warn
  unrecognized_links: warn
  anchors: warn

theme:
  name: material
  font: false # Use system fonts instead of fetching Google Fonts.
  icon:
    logo: material/waves
  features:
    - content.code.copy
    - navigation.footer
    - navigation.sections
    - navigation.tabs
    - navigation.top
    - search.highlight
    - toc.follow
  palette:
    - media: "(prefers-color-scheme: light)"
      scheme: default
      toggle: { icon: material/weather-night, name: Switch to dark mode }
    - media: "(prefers-color-scheme: dark)"
      scheme: slate
      toggle: { icon: material/weather-sunny, name: Switch to light mode }

extra_css: [assets/site.css]
hooks: [tools/docs/mermaid.py, tools/docs/proto_files.py]

markdown_extensions:
  - tables
  - toc:
      permalink: true
      toc_depth: 3
      # Generate the same anchors as GitHub, so that one link works in both places.
      slugify: !!python/object/apply:pymdownx.slugs.slugify { kwds: { case: lower } }
  - pymdownx.highlight
  - pymdownx.superfences:
      custom_fences:
        - { name: mermaid, class: mermaid, format: !!python/name:pymdownx.superfences.fence_code_format "" }

nav:
  - Home:
      - index.md
      - install.md
      - concepts.md
      - comparison.md
      - benchmarks.md
  - Tutorials:
      - tutorials/ai-chat.md
      - tutorials/node.md
      - tutorials/django.md
      - tutorials/three-nodes.md
      - tutorials/first-stream.md
  - Guides:
      - AI:
          - guides/ai.md
          - guides/nextjs.md
          - guides/long-running-agents.md
          - guides/proxy.md
          - guides/langgraph.md
          - guides/mcp.md
          - guides/openai-agents.md
      - Clients:
          - guides/python-sdk.md
          - guides/browsers.md
          - guides/cli.md
          - guides/failover.md
      - Streams:
          - guides/reading.md
          - guides/metadata.md
          - guides/forks.md
          - guides/writer-leases.md
          - guides/subscriptions.md
          - guides/job-queues.md
          - guides/retention.md
          - guides/prefixes.md
      - Live data:
          - guides/job-logs.md
          - guides/state.md
          - guides/dashboards.md
          - guides/postgres.md
          - guides/yjs.md
      - Development:
          - guides/console.md
          - guides/testing.md
          - guides/embedding.md
          - guides/migrating.md
  - Operations:
      - operations/deployment.md
      - operations/grpc-proxy.md
      - operations/kubernetes.md
      - operations/security.md
      - operations/auth-file.md
      - operations/sizing.md
      - operations/sharding.md
      - operations/resharding.md
      - operations/monitoring.md
      - operations/postgres.md
      - operations/bucket.md
      - operations/backup.md
      - operations/erasure.md
      - operations/upgrade.md
      - operations/runbook.md
      - operations/disaster-recovery.md
      - operations/data-directory-mistakes.md
  - Reference:
      - reference/glossary.md
      - reference/settings.md
      - reference/cli.md
      - reference/http.md
      - reference/multiplexed-reads.md
      - reference/http-operations.md
      - reference/errors.md
      - reference/tokens.md
      - reference/limits.md
      - reference/metrics.md
      - reference/grpc.md
      - reference/chats.md
      - reference/ai-sdk.md
      - reference/tanstack-ai.md
      - reference/ai-providers.md
      - reference/postgres-types.md
      - JavaScript package:
          - reference/javascript-server.md
          - reference/stream-db.md
          - reference/yjs-sessions.md
          - reference/javascript/durable-streams.md
          - reference/javascript/server.md
          - reference/javascript/server/ai-sdk.md
          - reference/javascript/server/tanstack.md
          - reference/javascript/ai-sdk.md
          - reference/javascript/stream-db.md
          - reference/javascript/tanstack.md
          - reference/javascript/yjs.md
      - Python SDK:
          - reference/sdk.md
          - reference/sdk/asyncio.md
          - reference/sdk/sync.md
          - reference/sdk/errors.md
          - reference/sdk/admin.md
          - reference/sdk/ai.md
          - reference/sdk/integrations.md
          - reference/sdk/state.md
          - reference/sdk/postgres.md
          - reference/sdk/yjs.md
          - reference/sdk/webhooks.md
          - reference/sdk/tokens.md
          - reference/sdk/testing.md
          - reference/sdk/embedded.md
  - Design:
      - design/architecture.md
      - design/append-path.md
      - design/read-path.md
      - design/consistency.md
      - design/time.md
      - design/membership.md
      - design/sharding.md
      - design/cross-shard.md
      - design/storage.md
      - design/cold-tier.md
      - design/failure-handling.md
      - design/subscriptions.md
      - design/chats.md
      - design/postgres-sync.md
      - design/decisions.md
      - Testing:
          - design/testing.md
          - testing/sharded-simulation.md
          - testing/chaos.md
          - testing/failover.md
          - testing/disk-faults.md
          - testing/attacks.md
          - testing/planted-bugs.md
  - Contributing:
      - contributing/recipes.md
      - contributing/release.md
