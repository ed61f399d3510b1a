"""A storable reference to a credential, for authority that lasts longer than one request.

Code that acts later for a caller stores ``Principal.credential``, and passes it to ``Authenticator.resolve`` before
each action. The result follows the current policy, so revocation reaches everything derived from the credential.
"""

from hashlib import sha256

from durable_streams_cluster.common.formats import EncodedStruct


class CredentialRef(EncodedStruct, frozen=True, omit_defaults=True):
    """The facts about a credential that the policy needs to evaluate it again.

    A reference proves nothing, so accept one only from the store, from a gateway or under a signature. The field names
    are part of the stored format.

    Attributes:
        principal: The principal's name, such as ``token billing``. For a JWT, the first word is the issuer.
        fingerprint: Identifies the static token, or the key that signed the JWT. Empty for other credentials.
        subject: The JWT's ``sub`` claim.
        audiences: The JWT's audiences that the issuer's policy entry accepted.
        claim: The name of the JWT claim that held ``claimed_scopes``.
        claimed_scopes: The scopes in that claim.
        revocation_key: The subject's key in the revocation list. Empty if the list does not apply to the credential.
        issued_at_s: The JWT's ``iat`` claim, in Unix seconds. 0 if it has none, or if the list does not apply.
    """

    principal: str
    fingerprint: str = ""
    subject: str = ""
    audiences: tuple[str, ...] = ()
    claim: str | None = None
    claimed_scopes: tuple[str, ...] = ()
    revocation_key: str = ""
    issued_at_s: float = 0.0


ANONYMOUS = "anonymous"
ANONYMOUS_CREDENTIAL = CredentialRef(ANONYMOUS)
"""The credential of a request that presented none, and of every request while authentication is disabled."""
PROXY_SECRET_CREDENTIAL = CredentialRef("proxy-secret")
"""The credential of a request that presented the ``proxy.secret`` setting."""


def fingerprint(key: bytes) -> str:
    """Return a one-way identifier of key material."""
    return sha256(b"durable-streams credential fingerprint\0" + key).hexdigest()[:32]
