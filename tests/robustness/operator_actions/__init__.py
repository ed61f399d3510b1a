"""Generated sequences of operator actions on real nodes (docs/design/testing.md#operator-actions).

- ``scenario``: the actions, the expected data and the rules.
- ``commands``: the ``admin`` commands, and the next steps that their errors name.
- ``interrupted``: an entry point that interrupts a command at a given point.
- ``layouts``: the kinds of storage for the buckets and the repository.
- ``s3_store``: an S3 server with versioning and Object Lock.
- ``stores``: the inspection of data directories.
"""
