"""Signed URLs."""

from durable_streams_cluster.features.proxy.signed_urls import Verdict, is_secret, sign, verify

SECRET, RESPONSE, EXPIRES = "test-secret-key-for-development", "00000000-0000-4000-8000-000000000001", "1893456000"
SIGNATURE = "of9Q2iGkoH5ws4xknVzesAIR-3Py78BFZ-qaEqDgd14"
"""The signature that the reference implementation produces."""


def test_it_signs_as_the_reference_does() -> None:
    assert sign(SECRET, RESPONSE, EXPIRES) == SIGNATURE


def test_a_signature_holds_for_one_response_until_it_expires() -> None:
    now = int(EXPIRES) - 1
    assert verify([SECRET], RESPONSE, EXPIRES, SIGNATURE, now) is Verdict.GOOD
    assert verify([SECRET], RESPONSE, EXPIRES, SIGNATURE, now + 1) is Verdict.EXPIRED
    assert verify([SECRET], RESPONSE.replace("1", "2"), EXPIRES, SIGNATURE, now) is Verdict.INVALID
    assert verify([SECRET], RESPONSE, str(int(EXPIRES) + 1), SIGNATURE, now) is Verdict.INVALID
    assert verify([SECRET], RESPONSE, f"0{EXPIRES}", SIGNATURE, now) is Verdict.INVALID
    for signature in ("", SIGNATURE[:-1], f"{SIGNATURE}=", SIGNATURE.lower(), "\xff"):
        assert verify([SECRET], RESPONSE, EXPIRES, signature, now) is Verdict.INVALID


def test_what_is_no_time_has_expired() -> None:
    for expires in ("", "-1", "1e99", "soon", "\u0661", "9" * 99):
        assert verify([SECRET], RESPONSE, expires, sign(SECRET, RESPONSE, expires), 0) is Verdict.EXPIRED


def test_a_secret_is_replaced_without_a_moment_when_neither_holds() -> None:
    secrets = ["the-next-one", SECRET]
    assert verify(secrets, RESPONSE, EXPIRES, SIGNATURE, 0) is Verdict.GOOD
    assert is_secret(secrets, SECRET)
    assert is_secret(secrets, "the-next-one")
    assert not is_secret(secrets, "")
    assert not is_secret(secrets, SECRET[:-1])
