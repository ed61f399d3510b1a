"""Test keys, token factories and an auth file that trusts the tokens."""

import json
from hashlib import sha256
from typing import Any

import jwt
from cryptography.hazmat.primitives.asymmetric import ec, ed25519, rsa
from jwt.algorithms import ECAlgorithm, OKPAlgorithm, RSAAlgorithm

NOW_S = 1_750_000_000
SIGNING_KEY = "the key that signs our own tokens, which is long"
STATIC_TOKEN = "a-fixed-token"
ISSUER = "https://login.test/"
AUDIENCE = "streams"

RSA = rsa.generate_private_key(65537, 2048)
EC = ec.generate_private_key(ec.SECP256R1())
ED = ed25519.Ed25519PrivateKey.generate()

POLICY = f"""
[signing]
keys = ["{SIGNING_KEY}"]

[anonymous]
allow = ["read:public/"]

[[token]]
name = "billing"
sha256 = "{sha256(STATIC_TOKEN.encode()).hexdigest()}"
allow = ["read+append:billing/"]

[[issuer]]
issuer = "{ISSUER}"
audience = "{AUDIENCE}"
algorithms = ["RS256", "ES256", "EdDSA"]
jwks = "keys.json"
claim = "streams"
allow = ["all:users/{{sub}}/"]

[[certificate]]
name = "worker.test"
allow = ["append:jobs/"]
"""


def jwks(**keys: Any) -> str:
    """Return a JWK set of the public keys. The keyword names are the key IDs."""
    algorithms: dict[type, Any] = {
        rsa.RSAPrivateKey: RSAAlgorithm,
        ec.EllipticCurvePrivateKey: ECAlgorithm,
        ed25519.Ed25519PrivateKey: OKPAlgorithm,
    }
    entries = []
    for kid, key in keys.items():
        algorithm = next(candidate for kind, candidate in algorithms.items() if isinstance(key, kind))
        entries.append({**json.loads(algorithm.to_jwk(key.public_key())), "kid": kid, "use": "sig"})
    return json.dumps({"keys": entries})


def mint_token(scope: str, key: str = SIGNING_KEY, **claims: Any) -> str:
    """Return a token of the built-in issuer. Claims set to None are omitted."""
    return _sign({"iss": "durable-streams", "scope": scope, "exp": NOW_S + 60, **claims}, key, "HS256")


def external_token(key: Any = RSA, algorithm: str = "RS256", kid: str | None = "rsa", **claims: Any) -> str:
    """Return a token of the external issuer. Claims set to None are omitted."""
    payload = {"iss": ISSUER, "aud": AUDIENCE, "sub": "ann", "exp": NOW_S + 60, **claims}
    return _sign(payload, key, algorithm, None if kid is None else {"kid": kid})


def _sign(claims: dict[str, Any], key: Any, algorithm: str, headers: dict[str, Any] | None = None) -> str:
    payload = {name: value for name, value in claims.items() if value is not None}
    return jwt.encode(payload, None if key is None else jwt.Key.load(key, algorithm), algorithm, headers)
