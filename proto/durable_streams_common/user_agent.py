"""The ``User-Agent`` of outgoing requests. Firewalls reject requests that have none, or that have Python's default."""

USER_AGENT = "durable-streams-cluster"
