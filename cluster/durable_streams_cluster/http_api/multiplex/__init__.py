"""Multiplexed reads: one SSE response that follows many streams and prefixes (docs/reference/multiplexed-reads.md).

Each stream is an ordinary SSE read, which the application authorizes, counts and serves like a separate request. This
package only labels the events of these reads, and lets them share one connection.

- ``request`` decodes the request body.
- ``outbox`` batches the events, and decides which read may load its next page.
- ``stream_read`` runs the SSE reads of one stream.
- ``response`` starts and ends the reads and prefixes of one request.
"""
