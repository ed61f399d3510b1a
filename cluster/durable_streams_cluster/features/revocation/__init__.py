"""Revocation of JWTs by subject. See docs/operations/security.md#log-a-user-out.

- ``logout``: the choice of a cutoff time that separates old tokens from new ones.
- ``store``: the internal stream that replicates ``auth.revocation_list``.
- ``handlers``, ``openapi``: the HTTP route and the RPC.
- ``wiring``: the feature's entry point.
"""
