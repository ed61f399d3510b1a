"""Settings: their definitions, their sources and their validation.

- ``schema``: how a dataclass field declares a setting. ``value_types``: the syntax of the values.
- ``sources``: merges flags, environment variables and the TOML file, and records the source of each value.
- ``node``, ``gateway``: the settings of each command, as a validated, immutable configuration.
- ``server``: the base class of both, with its sections ``limits``, ``tls`` and ``proxy``.
- ``environment``: warns about variables that no command reads.
- ``host``: divides a node's configuration among the processes of its shards.
- ``prefix_policies``: stream policies by path prefix (TTL, size limit, retention, compaction).

The package is pure: ``cli`` reads the arguments, the environment and the file, and passes them in. It may import
``common``, ``egress`` (to validate URL patterns) and ``durable_streams_common``. It must be importable in the base
install, where ``config check`` works without the ``[cluster]`` extra.
"""
