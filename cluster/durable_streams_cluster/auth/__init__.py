"""Authentication, authorization and per-principal limits, shared by the HTTP and gRPC APIs.

Modules:
    authenticator: Resolves credentials to a principal and caches the result. Start here.
    principal: An authenticated caller and its permission checks.
    credential_ref: A storable reference to a credential, by which revocation reaches what it created.
    scopes: Parsing and matching of permissions.
    policy, reloader: The contents of ``auth-file``, reloaded when it changes.
    jwt_verifier, jwks: JWT verification, and the cache of issuers' public keys.
    revocation: Ends operations in progress that a new policy no longer allows.
    revocation_list: The subjects whose tokens are revoked.
    rate_limit: Request, byte and live-read limits per principal.

May depend on ``api`` and lower layers.
"""
