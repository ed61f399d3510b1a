"""Signed URLs."""

from durable_streams_cluster.features.proxy.signed_urls import SignatureStatus, is_secret, sign, verify

SECRET = "test-secret-key-for-development"
RESPONSE_ID = "00000000-0000-4000-8000-000000000001"
EXPIRES = "1893456000"
SIGNATURE = "of9Q2iGkoH5ws4xknVzesAIR-3Py78BFZ-qaEqDgd14"
"""The signature that the reference implementation produces."""


def test_signature_matches_reference_implementation() -> None:
    assert sign(SECRET, RESPONSE_ID, EXPIRES) == SIGNATURE


def test_signature_is_bound_to_response_and_expiry() -> None:
    now = int(EXPIRES) - 1
    assert verify([SECRET], RESPONSE_ID, EXPIRES, SIGNATURE, now) is SignatureStatus.VALID
    assert verify([SECRET], RESPONSE_ID, EXPIRES, SIGNATURE, now + 1) is SignatureStatus.EXPIRED
    assert verify([SECRET], RESPONSE_ID.replace("1", "2"), EXPIRES, SIGNATURE, now) is SignatureStatus.INVALID
    assert verify([SECRET], RESPONSE_ID, str(int(EXPIRES) + 1), SIGNATURE, now) is SignatureStatus.INVALID
    assert verify([SECRET], RESPONSE_ID, f"0{EXPIRES}", SIGNATURE, now) is SignatureStatus.INVALID
    for signature in ("", SIGNATURE[:-1], f"{SIGNATURE}=", SIGNATURE.lower(), "\xff"):
        assert verify([SECRET], RESPONSE_ID, EXPIRES, signature, now) is SignatureStatus.INVALID


def test_malformed_expiry_counts_as_expired() -> None:
    for expires in ("", "-1", "1e99", "soon", "\u0661", "9" * 99):
        assert verify([SECRET], RESPONSE_ID, expires, sign(SECRET, RESPONSE_ID, expires), 0) is SignatureStatus.EXPIRED


def test_accepts_old_and_new_secret_during_rotation() -> None:
    secrets = ["the-next-one", SECRET]
    assert verify(secrets, RESPONSE_ID, EXPIRES, SIGNATURE, 0) is SignatureStatus.VALID
    assert is_secret(secrets, SECRET)
    assert is_secret(secrets, "the-next-one")
    assert not is_secret(secrets, "")
    assert not is_secret(secrets, SECRET[:-1])
