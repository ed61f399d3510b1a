"""Tests for parsing and validation of the auth file."""

import re

import pytest

from durable_streams_cluster.auth.policy import OWN_ISSUER, parse
from tests.cluster.auth.factories import ISSUER, POLICY, SIGNING


def test_all_of_it() -> None:
    policy = parse(POLICY)
    (billing,) = policy.tokens.values()
    assert (billing.name, str(billing.grants)) == ("token billing", "Scopes(read+append:billing/)")
    assert policy.issuers[OWN_ISSUER].secrets == (SIGNING.encode(),)
    assert policy.issuers[ISSUER].audience == ("streams",)
    assert policy.certificates["worker.test"].grants.allow("append", "jobs/1")
    assert policy.anonymous is not None
    assert policy.anonymous.grants.allow("read", "public/1")


def test_an_empty_file_knows_nobody() -> None:
    policy = parse("")
    assert not any((policy.tokens, policy.issuers, policy.certificates, policy.anonymous))


def test_limits_are_those_of_the_entry_or_of_all() -> None:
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
    usual, own = policy.anonymous.bounds, policy.certificates["a"].bounds
    assert (usual.requests_per_second, usual.append_bytes_per_second, usual.live_reads) == (10, 2**20, None)
    assert (own.requests_per_second, own.append_bytes_per_second, own.live_reads) == (None, None, 3)
    assert not policy.bounds_storage


def test_what_may_be_kept_is_found_by_whose_it_is() -> None:
    policy = parse(
        TOKEN
        + "allow = []\nlimits = { streams = 1 }\n"
        + OTHER
        + f'secret = "{SIGNING}"\nlimits = {{ stored-bytes = "2KiB" }}\n'
        + "[anonymous]\nallow = []\nlimits = { streams = 3 }\n[limits]\nstreams = 4"
    )
    assert policy.bounds_storage
    assert policy.bounds_of("token a").streams == 1
    assert policy.bounds_of("i alice").stored_bytes == 2048
    assert policy.bounds_of("anonymous").streams == 3
    assert policy.bounds_of("token gone").streams == 4
    assert policy.bounds_of("other alice").streams == 4


TOKEN = '[[token]]\nname = "a"\nsha256 = "' + 64 * "0" + '"\n'
OTHER = '[[issuer]]\nissuer = "i"\naudience = "a"\nallow = ["read:*"]\n'


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("[", "Invalid"),
        ("tokens = 1", "unknown field `tokens`"),
        (TOKEN + 'allow = ["write:a"]', "a: invalid scope 'write:a': unknown operation 'write'"),
        (TOKEN + "allow = []\n" + TOKEN + "allow = []", "duplicate [[token]] entries"),
        ('[[token]]\nname = "a"\nsha256 = "secret"\nallow = []', "$.token[0].sha256"),
        ('[signing]\nkeys = ["too short"]', "signing.keys: secret must be at least 32 bytes long"),
        ("[signing]\nkeys = []", "$.signing.keys"),
        (OTHER, "set exactly one of jwks (a URL or file with public keys) and secret"),
        (OTHER + 'jwks = "k"\nsecret = "s"', "set exactly one of jwks"),
        (OTHER + 'jwks = "k"', "jwks requires algorithms; choose from RS256, ES256, EdDSA"),
        (OTHER + 'jwks = "k"\nalgorithms = ["HS256"]', "$.issuer[0].algorithms[0]"),
        (OTHER + 'jwks = "k"\nalgorithms = ["none"]', "$.issuer[0].algorithms[0]"),
        (OTHER + f'secret = "{SIGNING}"\nalgorithms = ["RS256"]', "remove algorithms"),
        (OTHER + 'jwks = "http://login.test/k"\nalgorithms = ["RS256"]', "an attacker could substitute keys"),
        (OTHER + 'jwks = "file:///k"\nalgorithms = ["RS256"]', "an https:// URL or a file"),
        (OTHER.replace("read:*", "{sub}") + 'jwks = "k"\nalgorithms = ["RS256"]', "invalid scope 'x': expected"),
        (OTHER.replace("read:*", "all:{sub}/*") + 'jwks = "k"\nalgorithms = ["RS256"]', "end the path with a slash"),
        (OTHER.replace('"read:*"', "") + 'jwks = "k"\nalgorithms = ["RS256"]', "tokens would have no scopes"),
        (OTHER.replace('"i"', '"token"') + f'secret = "{SIGNING}"', "name must be a URL or a single word"),
        (OTHER.replace('"i"', '"a b"') + f'secret = "{SIGNING}"', "name must be a URL or a single word"),
        ("[limits]\nrequests-per-second = 0", "$.limits"),
        ("[limits]\nstreams = 0", "$.limits"),
        ('[limits]\nstored-bytes = "all"', "'all' is not a size"),
        ('[limits]\nappend-bytes-per-second = "much"', "'much' is not a size"),
    ],
)
def test_what_is_wrong_is_said(text: str, message: str) -> None:
    with pytest.raises(ValueError, match=re.escape(message)) as raised:
        parse(text)
    assert "secret'" not in str(raised.value)
    assert SIGNING not in str(raised.value)


def test_keys_of_others_come_from_afar_by_https_and_from_here_by_any() -> None:
    for url in ("https://login.test/keys", "http://127.0.0.1:9/keys", "http://localhost/keys"):
        assert parse(OTHER + f'jwks = "{url}"\nalgorithms = ["RS256"]').issuers["i"].jwks == url


def test_nobody_is_called_what_has_a_meaning_here() -> None:
    """A subject of ``__ds`` would get full access to ``__ds/``, which makes a principal a gateway."""
    issuer = parse(f'{OTHER}secret = "{SIGNING}"'.replace("read:*", "all:{sub}/")).issuers["i"]
    assert issuer.grants("ada", ()).allow("append", "ada/notes")
    for subject in ("__ds", "yjs", "..", "", "a/b"):
        with pytest.raises(ValueError, match="is not a valid path segment"):
            issuer.grants(subject, ())
