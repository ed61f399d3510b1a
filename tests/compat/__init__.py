"""Upgrade tests: every build must serve, append to and restore the data that each earlier release wrote.

``fixtures/VERSION-format-LEVEL`` has a data directory with two shards, its bucket, a backup, and the responses of the
build that wrote them. ``fixtures/0.1.0`` has format 1. Never change the fixture of a published release. Its keys,
including those that the node generated for webhooks and for the bucket, protect nothing but this test data.

- ``__main__``: the generator. ``content``: the data that it writes. ``deployment``: code shared with the tests.
"""
