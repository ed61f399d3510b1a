"""Tests for parsing and validation of the auth file."""

import re

import pytest

from durable_streams_cluster.auth.policy import BUILTIN_ISSUER, parse
from tests.cluster.auth.factories import ISSUER, POLICY, SIGNING_KEY


def test_parses_all_tables() -> None:
    policy = parse(POLICY)
    (billing,) = policy.tokens.values()
    assert (billing.name, str(billing.scopes)) == ("token billing", "Scopes(read+append:billing/)")
    assert policy.issuers[BUILTIN_ISSUER].secrets == (SIGNING_KEY.encode(),)
    assert policy.issuers[ISSUER].audience == ("streams",)
    assert policy.certificates["worker.test"].scopes.allows("append", "jobs/1")
    assert policy.anonymous is not None
    assert policy.anonymous.scopes.allows("read", "public/1")


def test_empty_file_has_no_principals() -> None:
    policy = parse("")
    assert not any((policy.tokens, policy.issuers, policy.certificates, policy.anonymous))


def test_entry_limits_replace_defaults() -> None:
    policy = parse(
        """
        [limits]
        requests-per-second = 10
        append-bytes-per-second = "1MiB"
        [anonymous]
        allow = ["read:*"]
        [[certificate]]
        name = "a"
        allow = []
        limits = { live-reads = 3 }
        """
    )
    assert policy.anonymous is not None
    default = policy.anonymous.limits
    overridden = policy.certificates["a"].limits
    assert (default.requests_per_second, default.append_bytes_per_second, default.live_reads) == (10, 2**20, None)
    assert (overridden.requests_per_second, overridden.append_bytes_per_second, overridden.live_reads) == (
        None,
        None,
        3,
    )
    assert not policy.has_owner_quotas


def test_looks_up_quotas_by_owner() -> None:
    policy = parse(
        TOKEN_TABLE
        + "allow = []\nlimits = { streams = 1 }\n"
        + ISSUER_TABLE
        + f'secret = "{SIGNING_KEY}"\nlimits = {{ stored-bytes = "2KiB" }}\n'
        + "[anonymous]\nallow = []\nlimits = { streams = 3 }\n[limits]\nstreams = 4"
    )
    assert policy.has_owner_quotas
    assert policy.limits_for("token a").streams == 1
    assert policy.limits_for("i alice").stored_bytes == 2048
    assert policy.limits_for("anonymous").streams == 3
    assert policy.limits_for("token gone").streams == 4
    assert policy.limits_for("other alice").streams == 4


TOKEN_TABLE = '[[token]]\nname = "a"\nsha256 = "' + 64 * "0" + '"\n'
ISSUER_TABLE = '[[issuer]]\nissuer = "i"\naudience = "a"\nallow = ["read:*"]\n'


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("[", "Invalid"),
        ("[tenants]\nlive-reads = 1", "unknown field `live-reads`"),
        ('[tenants.overrides]\n"tenants/a/" = {}', "tenants.overrides"),
        (ISSUER_TABLE.replace('"i"', '"tenant"'), "single word other than"),
        ("tokens = 1", "unknown field `tokens`"),
        (TOKEN_TABLE + 'allow = ["write:a"]', "a: invalid scope 'write:a': unknown operation 'write'"),
        (TOKEN_TABLE + "allow = []\n" + TOKEN_TABLE + "allow = []", "duplicate [[token]] entries"),
        ('[[token]]\nname = "a"\nsha256 = "secret"\nallow = []', "$.token[0].sha256"),
        ('[signing]\nkeys = ["too short"]', "signing.keys: secret must be at least 32 bytes long"),
        ("[signing]\nkeys = []", "$.signing.keys"),
        (f'["{SIGNING_KEY}"]', "unknown field <redacted>"),
        (f'[signing]\n"{SIGNING_KEY}" = 1', "unknown field <redacted> - at `$.signing`"),
        (f'["{SIGNING_KEY}"]\n["{SIGNING_KEY}"]', "Cannot declare (<redacted>,) twice"),
        (ISSUER_TABLE + f'algorithms = ["{SIGNING_KEY}"]', "Invalid enum value <redacted>"),
        (ISSUER_TABLE, "set exactly one of jwks (a URL or file with public keys) and secret"),
        (ISSUER_TABLE + 'jwks = "k"\nsecret = "s"', "set exactly one of jwks"),
        (ISSUER_TABLE + 'jwks = "k"', "jwks requires algorithms; choose from RS256, ES256, EdDSA"),
        (ISSUER_TABLE + 'jwks = "k"\nalgorithms = ["HS256"]', "$.issuer[0].algorithms[0]"),
        (ISSUER_TABLE + 'jwks = "k"\nalgorithms = ["none"]', "$.issuer[0].algorithms[0]"),
        (ISSUER_TABLE + f'secret = "{SIGNING_KEY}"\nalgorithms = ["RS256"]', "remove algorithms"),
        (ISSUER_TABLE + 'jwks = "http://login.test/k"\nalgorithms = ["RS256"]', "an attacker could substitute keys"),
        (ISSUER_TABLE + 'jwks = "file:///k"\nalgorithms = ["RS256"]', "an https:// URL or a file"),
        (ISSUER_TABLE.replace("read:*", "{sub}") + 'jwks = "k"\nalgorithms = ["RS256"]', "invalid scope 'x': expected"),
        (
            ISSUER_TABLE.replace("read:*", "all:{sub}/*") + 'jwks = "k"\nalgorithms = ["RS256"]',
            "end the path with a slash",
        ),
        (ISSUER_TABLE.replace('"read:*"', "") + 'jwks = "k"\nalgorithms = ["RS256"]', "tokens would have no scopes"),
        (ISSUER_TABLE.replace('"i"', '"token"') + f'secret = "{SIGNING_KEY}"', "name must be a URL or a single word"),
        (ISSUER_TABLE.replace('"i"', '"a b"') + f'secret = "{SIGNING_KEY}"', "name must be a URL or a single word"),
        ("[limits]\nrequests-per-second = 0", "$.limits"),
        ("[limits]\nstreams = 0", "$.limits"),
        ('[limits]\nstored-bytes = "all"', "'all' is not a size"),
        ('[limits]\nappend-bytes-per-second = "much"', "'much' is not a size"),
    ],
)
def test_rejects_invalid_file_without_leaking_secrets(text: str, message: str) -> None:
    with pytest.raises(ValueError, match=re.escape(message)) as raised:
        parse(text)
    assert "secret'" not in str(raised.value)
    assert SIGNING_KEY not in str(raised.value)


def test_accepts_https_and_loopback_jwks_urls() -> None:
    for url in ("https://login.test/keys", "http://127.0.0.1:9/keys", "http://localhost/keys"):
        assert parse(ISSUER_TABLE + f'jwks = "{url}"\nalgorithms = ["RS256"]').issuers["i"].jwks == url


def test_rejects_reserved_subjects() -> None:
    """A subject of ``__ds`` would get full access to ``__ds/``, which makes a principal a gateway."""
    issuer = parse(f'{ISSUER_TABLE}secret = "{SIGNING_KEY}"'.replace("read:*", "all:{sub}/")).issuers["i"]
    assert issuer.scopes_for("ada", ()).allows("append", "ada/notes")
    for subject in ("__ds", "yjs", "tenants", "..", "", "a/b"):
        with pytest.raises(ValueError, match="is not a valid path segment"):
            issuer.scopes_for(subject, ())
