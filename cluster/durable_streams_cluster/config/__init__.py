"""Settings: their definitions, their sources and their validation.

- ``schema``: the table of all settings, and the value types.
- ``sources``: merges flags, environment variables and the TOML file, and records the source of each value.
- ``node``, ``gateway``, ``proxy``: the validated, immutable configurations.
- ``host``: divides a node's configuration among the processes of its shards.
- ``prefix_policies``: stream policies by path prefix (TTL, size limit, retention, compaction).

The package is pure: ``cli`` reads the arguments, the environment and the file, and passes them in. It may import
``common``, ``egress`` (to validate URL patterns) and ``durable_streams_common``. It must be importable in the base
install, where ``config check`` works without the ``[cluster]`` extra.
"""
