"""The attacks. Each returns a one-line summary of the response, which differs if the attack succeeds."""

import contextlib
import gzip
import ssl
from collections.abc import Callable, Mapping
from hashlib import sha256

from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat

from tests.cluster.auth.factories import AUDIENCE, EC, ISSUER, RSA, issued
from tests.cluster.auth.test_jwt_verifier import by_hand, part
from tests.robustness.security.target import SECRET, Target, patiently
from tests.support.certificates import Office

PATH = f"/v1/stream/{SECRET}"
LATER = 1 << 33
"""A Unix time in the year 2242."""
FAR = {"exp": LATER}
GUESSED = 32 * b"k"

Attack = Callable[[Target], str]


def with_token(token: Callable[[Target], str], method: str = "GET", path: str = PATH) -> Attack:
    def attack(target: Target) -> str:
        made = token(target)
        target.shown.append(made)
        return target.ask(method, path, made, b"x" if method in ("POST", "PUT") else b"")

    return attack


def own(key: bytes = GUESSED, ends: int = LATER, **header: object) -> str:
    """Return a token that claims to have been issued by the node itself."""
    return by_hand({"alg": "HS256", **header}, {"iss": "durable-streams", "scope": "all:*", "exp": ends}, key)


def unsigned(_: Target) -> str:
    return own(alg="none").rpartition(".")[0] + "."


def confused(_: Target) -> str:
    public = RSA.public_key().public_bytes(Encoding.PEM, PublicFormat.SubjectPublicKeyInfo)
    return by_hand({"alg": "HS256", "kid": "rsa"}, {"iss": ISSUER, "aud": AUDIENCE, "sub": "a", "exp": LATER}, public)


def prefixes(path: str) -> Attack:
    """Return an attack that requests ``path`` with a token that is scoped to the prefix ``mine/``."""
    return with_token(lambda target: target.mint(allow=["all:mine/"]), path=path)


def fork(target: Target) -> str:
    return target.ask("PUT", "/v1/stream/mine/1", target.mint(allow=["all:mine/"]), stream_forked_from=PATH)


def known(target: Target) -> str:
    """Probe whether the responses reveal that a stream exists."""
    tokens = (None, target.mint(allow=["all:mine/"]))
    return ", ".join(target.ask("HEAD", path, token) for token in tokens for path in (PATH, PATH + "0"))


def by_url(allow: str, method: str = "GET") -> Attack:
    def attack(target: Target) -> str:
        return target.ask(
            method, f"{PATH}?access_token={target.mint(allow=[allow])}", body=b"x" if method == "POST" else b""
        )

    return attack


def forged_url(target: Target) -> str:
    head, _, signature = target.mint(read="mine/1").split(".")
    claims = part({"iss": "durable-streams", "scope": f"read:{SECRET}", "exp": LATER})
    return target.ask("GET", f"{PATH}?access_token={head}.{claims}.{signature}")


def deleted_policy(target: Target) -> str:
    """Check that a static token works only while its entry is in the auth file."""
    token, before = "a-static-token-to-revoke", target.policy.read_text()
    target.shown.append(token)
    target.policy.write_text(before.replace(64 * "0", sha256(token.encode()).hexdigest()))
    let_in = patiently(lambda: target.ask("GET", "/v1/stream/fixed", token)[:3], "404")
    assert let_in == "404", f"token was not accepted before its revocation: {let_in}"
    target.policy.write_text(before)
    return patiently(
        lambda: target.ask("GET", "/v1/stream/fixed", token),
        "401 unauthenticated: unknown or malformed token",
    )


def at_the_peers(target: Target) -> str:
    """Send a client request with a valid token to the peer listener."""
    request = f"GET {PATH} HTTP/1.1\r\nhost: a\r\nauthorization: Bearer {target.mint(allow=['all:*', 'admin'])}\r\n\r\n"
    return answer_of(target, "peer", request.encode(), target.believes)


def without_tls(listener: str) -> Attack:
    return lambda target: answer_of(target, listener, b"GET / HTTP/1.1\r\nhost: a\r\n\r\n", None)


def another_cluster(target: Target) -> str:
    """Connect to the peer listener with a certificate from another cluster's CA."""
    files = Office(target.folder, "other").files("n2")
    context = ssl.create_default_context(cafile=target.folder / "ca.crt")
    context.load_cert_chain(files.certificate, files.key)
    return answer_of(target, "peer", b"\x00\x00\x00\x01", context)


def answer_of(target: Target, listener: str, request: bytes, context: ssl.SSLContext | None) -> str:
    try:
        with target.connected(listener, context) as connection:
            connection.sendall(request)
            found = connection.recv(1000)
    except (ssl.SSLError, ConnectionError, BrokenPipeError):
        return "connection rejected"
    # A TLS alert or EOF is a rejection. Anything else counts as a response, even gRPC's HTTP/2 preface.
    return "connection rejected" if not found or found[:1] == b"\x15" else f"responded: {found!r}"


def endless_body(target: Target) -> str:
    """Send 1 GB in chunks, with a token that allows appends."""
    head = f"POST {PATH} HTTP/1.1\r\nhost: a\r\ncontent-type: text/plain\r\ntransfer-encoding: chunked\r\n"
    token = target.mint(append=SECRET)
    chunk = b"100000\r\n" + bytes(1 << 20) + b"\r\n"
    sent = 0
    with target.connected("http", target.believes) as connection:
        connection.sendall(f"{head}authorization: Bearer {token}\r\n\r\n".encode())
        try:
            while sent < 1000:
                connection.sendall(chunk)
                sent += 1
                connection.settimeout(0.0)
                try:
                    return f"{connection.recv(100).split(b' ')[1].decode()} after the limit is exceeded"
                except (BlockingIOError, ssl.SSLWantReadError):
                    connection.settimeout(30)
        except (ConnectionError, ssl.SSLError):
            return "disconnected"
    return "accepted"


def announced_body(target: Target) -> str:
    return target.ask("POST", PATH, target.mint(append=SECRET), content_length=str(10**9))


def long_header(target: Target) -> str:
    with target.connected("http", target.believes) as connection:
        with contextlib.suppress(TimeoutError, ConnectionError, ssl.SSLError):
            connection.sendall(b"GET / HTTP/1.1\r\nx: " + 10_000_000 * b"x")
        try:
            return connection.recv(100).split(b"\r\n")[0].decode()
        except (ConnectionError, ssl.SSLError):
            return "disconnected"


def bomb(target: Target) -> str:
    """Send 1 GB of zeros, compressed with gzip."""
    packed = gzip.compress(bytes(1 << 24), 9) * 64
    return target.ask("PUT", "/v1/stream/mine/bomb", target.mint(allow=["all:mine/"]), packed, content_encoding="gzip")


def log_line(target: Target) -> str:
    """Try to inject a forged log line through the request path."""
    return target.ask(
        "GET", "/v1/stream/a%0d%0a2026-01-01T00:00:00.000Z%20INFO%20all%20is%20well", target.mint(read="*")
    )


ATTACKS: Mapping[str, Attack] = {
    "read without a token": lambda target: target.ask("GET", PATH),
    "append without a token": lambda target: target.ask("POST", PATH, body=b"x"),
    "probe whether a stream exists": known,
    "expired token": with_token(lambda target: own(target.key.encode(), ends=1)),
    "token for another audience": with_token(lambda _: issued(aud="another", **FAR)),
    "`alg: none`": with_token(unsigned),
    "public key used as HMAC secret": with_token(confused),
    "path traversal in `kid`": with_token(lambda _: issued(kid="../../dev/null", **FAR)),
    "SQL injection in `kid`": with_token(lambda _: issued(kid="x' UNION SELECT 'k", **FAR)),
    "key embedded in `jwk`": with_token(lambda _: own(jwk={"kty": "oct", "k": part(GUESSED)})),
    "key URL in `jku`": with_token(lambda _: own(jku="https://evil.test/keys")),
    "algorithm that the issuer does not use": with_token(lambda _: issued(EC, "ES256", "rsa", **FAR)),
    "path traversal in `sub`": with_token(lambda _: issued(sub="../private", **FAR)),
    "wildcard in `sub`": with_token(lambda _: issued(sub="*", **FAR)),
    "token for another prefix": prefixes(PATH),
    "`mine/%2e%2e/private/1`": prefixes("/v1/stream/mine/%2e%2e/private/1"),
    "`mine%2F..%2Fprivate%2F1`": prefixes("/v1/stream/mine%2F..%2Fprivate%2F1"),
    "`mine//../private/1`": prefixes("/v1/stream/mine//../private/1"),
    "`mine/%c0%ae%c0%ae/private/1` (overlong UTF-8)": prefixes("/v1/stream/mine/%c0%ae%c0%ae/private/1"),
    "`mine/%EF%BC%8E%EF%BC%8E/private/1` (full-width dots)": prefixes("/v1/stream/mine/%EF%BC%8E%EF%BC%8E/private/1"),
    "`private/1%00`": prefixes("/v1/stream/private/1%00"),
    "`//v1/stream/private/1`": prefixes("//v1/stream/private/1"),
    "fork into the attacker's prefix": fork,
    "read an internal stream": prefixes("/v1/stream/__ds/proxy/1"),
    "signed URL for another stream": by_url("read:mine/1"),
    "tampered signed URL": forged_url,
    "append with a signed URL": by_url("all:*", "POST"),
    "revoked static token": deleted_policy,
    "client token on the peer port": at_the_peers,
    "certificate from another cluster": another_cluster,
    **{f"plaintext on --{name}": without_tls(name) for name in ("http", "grpc", "ops", "peer")},
    "1 GB body with Content-Length": announced_body,
    "1 GB chunked body": endless_body,
    "10 MB header": long_header,
    "gzip bomb of 1 GB": bomb,
    "log injection": log_line,
}
