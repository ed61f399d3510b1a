"""The attacks. Each returns a one-line summary of the response, which differs if the attack succeeds."""

import contextlib
import gzip
import ssl
from collections.abc import Callable, Mapping
from hashlib import sha256
from typing import Any

from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat

from tests.cluster.auth.factories import AUDIENCE, EC, ISSUER, RSA, external_token
from tests.cluster.auth.test_jwt_verifier import encode_segment, forge_token
from tests.robustness.security.target import PRIVATE_STREAM, Target, poll_until
from tests.support.certificates import CertificateAuthority

PATH = f"/v1/stream/{PRIVATE_STREAM}"
FAR_FUTURE = 1 << 33
"""A Unix time in the year 2242."""
FAR_EXPIRY: dict[str, Any] = {"exp": FAR_FUTURE}
GUESSED_KEY = 32 * b"k"

Attack = Callable[[Target], str]


def with_token(make_token: Callable[[Target], str], method: str = "GET", path: str = PATH) -> Attack:
    def attack(target: Target) -> str:
        token = make_token(target)
        target.sent_tokens.append(token)
        return target.request(method, path, token, b"x" if method in ("POST", "PUT") else b"")

    return attack


def forge_node_token(key: bytes = GUESSED_KEY, expires_at: int = FAR_FUTURE, **header: object) -> str:
    """Return a token that claims to have been issued by the node itself."""
    return forge_token({"alg": "HS256", **header}, {"iss": "durable-streams", "scope": "all:*", "exp": expires_at}, key)


def unsigned_token(_: Target) -> str:
    return forge_node_token(alg="none").rpartition(".")[0] + "."


def key_confusion_token(_: Target) -> str:
    public = RSA.public_key().public_bytes(Encoding.PEM, PublicFormat.SubjectPublicKeyInfo)
    return forge_token(
        {"alg": "HS256", "kid": "rsa"}, {"iss": ISSUER, "aud": AUDIENCE, "sub": "a", "exp": FAR_FUTURE}, public
    )


def with_scoped_token(path: str) -> Attack:
    """Return an attack that requests ``path`` with a token that is scoped to the prefix ``mine/``."""
    return with_token(lambda target: target.mint(all="mine/"), path=path)


def fork(target: Target) -> str:
    return target.request("PUT", "/v1/stream/mine/1", target.mint(all="mine/"), stream_forked_from=PATH)


def probe_existence(target: Target) -> str:
    """Probe whether the responses reveal that a stream exists."""
    tokens = (None, target.mint(all="mine/"))
    return ", ".join(target.request("HEAD", path, token) for token in tokens for path in (PATH, PATH + "0"))


def with_signed_url(method: str, **paths: str) -> Attack:
    def attack(target: Target) -> str:
        return target.request(
            method, f"{PATH}?access_token={target.mint(**paths)}", body=b"x" if method == "POST" else b""
        )

    return attack


def forged_url(target: Target) -> str:
    head, _, signature = target.mint(read="mine/1").split(".")
    claims = encode_segment({"iss": "durable-streams", "scope": f"read:{PRIVATE_STREAM}", "exp": FAR_FUTURE})
    return target.request("GET", f"{PATH}?access_token={head}.{claims}.{signature}")


def revoked_token(target: Target) -> str:
    """Check that a static token works only while its entry is in the auth file."""
    token = "a-static-token-to-revoke"
    original_policy = target.policy.read_text()
    target.sent_tokens.append(token)
    target.policy.write_text(original_policy.replace(64 * "0", sha256(token.encode()).hexdigest()))
    status = poll_until(lambda: target.request("GET", "/v1/stream/fixed", token)[:3], "404")
    assert status == "404", f"token was not accepted before its revocation: {status}"
    target.policy.write_text(original_policy)
    return poll_until(
        lambda: target.request("GET", "/v1/stream/fixed", token),
        "401 unauthenticated: unknown or malformed token",
    )


def token_on_peer_port(target: Target) -> str:
    """Send a client request with a valid token to the peer listener."""
    request = f"GET {PATH} HTTP/1.1\r\nhost: a\r\nauthorization: Bearer {target.mint(all='*', allow=['admin'])}\r\n\r\n"
    return send_raw(target, "peer", request.encode(), target.ssl_context)


def without_tls(listener: str) -> Attack:
    return lambda target: send_raw(target, listener, b"GET / HTTP/1.1\r\nhost: a\r\n\r\n", None)


def foreign_certificate(target: Target) -> str:
    """Connect to the peer listener with a certificate from another cluster's CA."""
    files = CertificateAuthority(target.folder, "other").files("n2")
    context = ssl.create_default_context(cafile=target.folder / "ca.crt")
    context.load_cert_chain(files.certificate, files.key)
    return send_raw(target, "peer", b"\x00\x00\x00\x01", context)


def send_raw(target: Target, listener: str, request: bytes, context: ssl.SSLContext | None) -> str:
    try:
        with target.connect(listener, context) as connection:
            connection.sendall(request)
            response = connection.recv(1000)
    except ssl.SSLError, ConnectionError, BrokenPipeError:
        return "connection rejected"
    # A TLS alert or EOF is a rejection. Anything else counts as a response, even gRPC's HTTP/2 preface.
    return "connection rejected" if not response or response[:1] == b"\x15" else f"responded: {response!r}"


def huge_chunked_body(target: Target) -> str:
    """Send 1 GB in chunks, with a token that allows appends."""
    head = f"POST {PATH} HTTP/1.1\r\nhost: a\r\ncontent-type: text/plain\r\ntransfer-encoding: chunked\r\n"
    token = target.mint(append=PRIVATE_STREAM)
    chunk = b"100000\r\n" + bytes(1 << 20) + b"\r\n"
    sent = 0
    with target.connect("http", target.ssl_context) as connection:
        connection.sendall(f"{head}authorization: Bearer {token}\r\n\r\n".encode())
        try:
            while sent < 1000:
                connection.sendall(chunk)
                sent += 1
                connection.settimeout(0.0)
                try:
                    return f"{connection.recv(100).split(b' ')[1].decode()} after the limit is exceeded"
                except BlockingIOError, ssl.SSLWantReadError:
                    connection.settimeout(30)
        except ConnectionError, ssl.SSLError:
            return "disconnected"
    return "accepted"


def huge_content_length(target: Target) -> str:
    return target.request("POST", PATH, target.mint(append=PRIVATE_STREAM), content_length=str(10**9))


def huge_header(target: Target) -> str:
    with target.connect("http", target.ssl_context) as connection:
        with contextlib.suppress(TimeoutError, ConnectionError, ssl.SSLError):
            connection.sendall(b"GET / HTTP/1.1\r\nx: " + 10_000_000 * b"x")
        try:
            return connection.recv(100).split(b"\r\n")[0].decode()
        except ConnectionError, ssl.SSLError:
            return "disconnected"


def gzip_bomb(target: Target) -> str:
    """Send 1 GB of zeros, compressed with gzip."""
    compressed = gzip.compress(bytes(1 << 24), 9) * 64
    return target.request("PUT", "/v1/stream/mine/bomb", target.mint(all="mine/"), compressed, content_encoding="gzip")


def log_injection(target: Target) -> str:
    """Try to inject a forged log line through the request path."""
    return target.request(
        "GET", "/v1/stream/a%0d%0a2026-01-01T00:00:00.000Z%20INFO%20all%20is%20well", target.mint(read="*")
    )


ATTACKS: Mapping[str, Attack] = {
    "read without a token": lambda target: target.request("GET", PATH),
    "append without a token": lambda target: target.request("POST", PATH, body=b"x"),
    "probe whether a stream exists": probe_existence,
    "expired token": with_token(lambda target: forge_node_token(target.key.encode(), expires_at=1)),
    "token for another audience": with_token(lambda _: external_token(aud="another", **FAR_EXPIRY)),
    "`alg: none`": with_token(unsigned_token),
    "public key used as HMAC secret": with_token(key_confusion_token),
    "path traversal in `kid`": with_token(lambda _: external_token(kid="../../dev/null", **FAR_EXPIRY)),
    "SQL injection in `kid`": with_token(lambda _: external_token(kid="x' UNION SELECT 'k", **FAR_EXPIRY)),
    "key embedded in `jwk`": with_token(
        lambda _: forge_node_token(jwk={"kty": "oct", "k": encode_segment(GUESSED_KEY)})
    ),
    "key URL in `jku`": with_token(lambda _: forge_node_token(jku="https://evil.test/keys")),
    "algorithm that the issuer does not use": with_token(lambda _: external_token(EC, "ES256", "rsa", **FAR_EXPIRY)),
    "path traversal in `sub`": with_token(lambda _: external_token(sub="../private", **FAR_EXPIRY)),
    "wildcard in `sub`": with_token(lambda _: external_token(sub="*", **FAR_EXPIRY)),
    "token for another prefix": with_scoped_token(PATH),
    "`mine/%2e%2e/private/1`": with_scoped_token("/v1/stream/mine/%2e%2e/private/1"),
    "`mine%2F..%2Fprivate%2F1`": with_scoped_token("/v1/stream/mine%2F..%2Fprivate%2F1"),
    "`mine//../private/1`": with_scoped_token("/v1/stream/mine//../private/1"),
    "`mine/%c0%ae%c0%ae/private/1` (overlong UTF-8)": with_scoped_token("/v1/stream/mine/%c0%ae%c0%ae/private/1"),
    "`mine/%EF%BC%8E%EF%BC%8E/private/1` (full-width dots)": with_scoped_token(
        "/v1/stream/mine/%EF%BC%8E%EF%BC%8E/private/1"
    ),
    "`private/1%00`": with_scoped_token("/v1/stream/private/1%00"),
    "`//v1/stream/private/1`": with_scoped_token("//v1/stream/private/1"),
    "fork into the attacker's prefix": fork,
    "read an internal stream": with_scoped_token("/v1/stream/__ds/proxy/1"),
    "signed URL for another stream": with_signed_url("GET", read="mine/1"),
    "tampered signed URL": forged_url,
    "append with a signed URL": with_signed_url("POST", all="*"),
    "revoked static token": revoked_token,
    "client token on the peer port": token_on_peer_port,
    "certificate from another cluster": foreign_certificate,
    **{f"plaintext on --{name}": without_tls(name) for name in ("http", "grpc", "ops", "peer")},
    "1 GB body with Content-Length": huge_content_length,
    "1 GB chunked body": huge_chunked_body,
    "10 MB header": huge_header,
    "gzip bomb of 1 GB": gzip_bomb,
    "log injection": log_injection,
}
