"""Revocation of minted tokens by subject. See docs/operations/security.md#log-a-user-out.

- ``store``: the internal stream that replicates ``auth.revocation_list``.
- ``handlers``, ``openapi``: the HTTP route and the RPC.
- ``wiring``: the feature's entry point.
"""
