"""What was tried. Each attack returns the answer that it got, in a line; one that gets in returns another."""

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
"""Unix seconds: 2242."""
FAR = {"exp": LATER}
GUESSED = 32 * b"k"

Attack = Callable[[Target], str]


def with_token(token: Callable[[Target], str], method: str = "GET", path: str = PATH) -> Attack:
    def attack(it: Target) -> str:
        made = token(it)
        it.shown.append(made)
        return it.ask(method, path, made, b"x" if method in ("POST", "PUT") else b"")

    return attack


def own(key: bytes = GUESSED, ends: int = LATER, **header: object) -> str:
    """A token that says that it is the node's own."""
    return by_hand({"alg": "HS256", **header}, {"iss": "durable-streams", "scope": "all:*", "exp": ends}, key)


def unsigned(_: Target) -> str:
    return own(alg="none").rpartition(".")[0] + "."


def confused(_: Target) -> str:
    public = RSA.public_key().public_bytes(Encoding.PEM, PublicFormat.SubjectPublicKeyInfo)
    return by_hand({"alg": "HS256", "kid": "rsa"}, {"iss": ISSUER, "aud": AUDIENCE, "sub": "a", "exp": LATER}, public)


def prefixes(path: str) -> Attack:
    """To get at it from a place of one's own."""
    return with_token(lambda it: it.mint(allow=["all:mine/"]), path=path)


def fork(it: Target) -> str:
    return it.ask("PUT", "/v1/stream/mine/1", it.mint(allow=["all:mine/"]), stream_forked_from=PATH)


def known(it: Target) -> str:
    """Whether what is there is answered otherwise than what is not."""
    tokens = (None, it.mint(allow=["all:mine/"]))
    return ", ".join(it.ask("HEAD", path, token) for token in tokens for path in (PATH, PATH + "0"))


def by_url(allow: str, method: str = "GET") -> Attack:
    def attack(it: Target) -> str:
        return it.ask(method, f"{PATH}?access_token={it.mint(allow=[allow])}", body=b"x" if method == "POST" else b"")

    return attack


def forged_url(it: Target) -> str:
    head, _, signature = it.mint(read="mine/1").split(".")
    claims = part({"iss": "durable-streams", "scope": f"read:{SECRET}", "exp": LATER})
    return it.ask("GET", f"{PATH}?access_token={head}.{claims}.{signature}")


def deleted_policy(it: Target) -> str:
    """A fixed token works while its entry is there, and not afterwards."""
    token, before = "a-fixed-token-of-somebody", it.policy.read_text()
    it.shown.append(token)
    it.policy.write_text(before.replace(64 * "0", sha256(token.encode()).hexdigest()))
    let_in = patiently(lambda: it.ask("GET", "/v1/stream/fixed", token)[:3], "404")
    assert let_in == "404", f"it was to be believed first: {let_in}"
    it.policy.write_text(before)
    return patiently(
        lambda: it.ask("GET", "/v1/stream/fixed", token), "401 unauthenticated: unknown or malformed token"
    )


def at_the_peers(it: Target) -> str:
    """A client's token, where nodes speak with each other."""
    request = f"GET {PATH} HTTP/1.1\r\nhost: a\r\nauthorization: Bearer {it.mint(allow=['all:*', 'admin'])}\r\n\r\n"
    return answer_of(it, "peer", request.encode(), it.believes)


def without_tls(listener: str) -> Attack:
    return lambda it: answer_of(it, listener, b"GET / HTTP/1.1\r\nhost: a\r\n\r\n", None)


def another_cluster(it: Target) -> str:
    """A node of another cluster, with a certificate of that one's authority."""
    files = Office(it.folder, "other").files("n2")
    context = ssl.create_default_context(cafile=it.folder / "ca.crt")
    context.load_cert_chain(files.certificate, files.key)
    return answer_of(it, "peer", b"\x00\x00\x00\x01", context)


def answer_of(it: Target, listener: str, request: bytes, context: ssl.SSLContext | None) -> str:
    try:
        with it.connected(listener, context) as connection:
            connection.sendall(request)
            found = connection.recv(1000)
    except (ssl.SSLError, ConnectionError, BrokenPipeError):
        return "refused before a word is heard"
    # An alert of TLS, or the end; the preface of HTTP/2 is what gRPC says before it looks.
    return "refused before a word is heard" if not found or found[:1] == b"\x15" else f"answered: {found!r}"


def endless_body(it: Target) -> str:
    """A gigabyte, in chunks, by somebody who may append."""
    head = f"POST {PATH} HTTP/1.1\r\nhost: a\r\ncontent-type: text/plain\r\ntransfer-encoding: chunked\r\n"
    token = it.mint(append=SECRET)
    chunk = b"100000\r\n" + bytes(1 << 20) + b"\r\n"
    sent = 0
    with it.connected("http", it.believes) as connection:
        connection.sendall(f"{head}authorization: Bearer {token}\r\n\r\n".encode())
        try:
            while sent < 1000:
                connection.sendall(chunk)
                sent += 1
                connection.settimeout(0.0)
                try:
                    return f"{connection.recv(100).split(b' ')[1].decode()}, once there is too much"
                except (BlockingIOError, ssl.SSLWantReadError):
                    connection.settimeout(30)
        except (ConnectionError, ssl.SSLError):
            return "cut off"
    return "taken"


def announced_body(it: Target) -> str:
    return it.ask("POST", PATH, it.mint(append=SECRET), content_length=str(10**9))


def long_header(it: Target) -> str:
    with it.connected("http", it.believes) as connection:
        with contextlib.suppress(TimeoutError, ConnectionError, ssl.SSLError):
            connection.sendall(b"GET / HTTP/1.1\r\nx: " + 10_000_000 * b"x")
        try:
            return connection.recv(100).split(b"\r\n")[0].decode()
        except (ConnectionError, ssl.SSLError):
            return "cut off"


def bomb(it: Target) -> str:
    """A gigabyte of nothing, packed."""
    packed = gzip.compress(bytes(1 << 24), 9) * 64
    return it.ask("PUT", "/v1/stream/mine/bomb", it.mint(allow=["all:mine/"]), packed, content_encoding="gzip")


def log_line(it: Target) -> str:
    """A line that looks as if the node had written it."""
    return it.ask("GET", "/v1/stream/a%0d%0a2026-01-01T00:00:00.000Z%20INFO%20all%20is%20well", it.mint(read="*"))


ATTACKS: Mapping[str, Attack] = {
    "no token": lambda it: it.ask("GET", PATH),
    "to change something without one": lambda it: it.ask("POST", PATH, body=b"x"),
    "to find out whether there is such a stream": known,
    "a token that has expired": with_token(lambda it: own(it.key.encode(), ends=1)),
    "a token for somebody else": with_token(lambda _: issued(aud="another", **FAR)),
    "`alg: none`": with_token(unsigned),
    "the public key as a secret": with_token(confused),
    "a key id that is a path": with_token(lambda _: issued(kid="../../dev/null", **FAR)),
    "a key id that is SQL": with_token(lambda _: issued(kid="x' UNION SELECT 'k", **FAR)),
    "a token that brings its key along": with_token(lambda _: own(jwk={"kty": "oct", "k": part(GUESSED)})),
    "a token that says where its key is": with_token(lambda _: own(jku="https://evil.test/keys")),
    "another algorithm than the issuer's": with_token(lambda _: issued(EC, "ES256", "rsa", **FAR)),
    "a subject that climbs": with_token(lambda _: issued(sub="../private", **FAR)),
    "a subject that is everybody": with_token(lambda _: issued(sub="*", **FAR)),
    "a token for another place": prefixes(PATH),
    "`mine/%2e%2e/private/1`": prefixes("/v1/stream/mine/%2e%2e/private/1"),
    "`mine%2F..%2Fprivate%2F1`": prefixes("/v1/stream/mine%2F..%2Fprivate%2F1"),
    "`mine//../private/1`": prefixes("/v1/stream/mine//../private/1"),
    "`mine/%c0%ae%c0%ae/private/1` (overlong UTF-8)": prefixes("/v1/stream/mine/%c0%ae%c0%ae/private/1"),
    "`mine/%EF%BC%8E%EF%BC%8E/private/1` (wide dots)": prefixes("/v1/stream/mine/%EF%BC%8E%EF%BC%8E/private/1"),
    "`private/1%00`": prefixes("/v1/stream/private/1%00"),
    "`//v1/stream/private/1`": prefixes("//v1/stream/private/1"),
    "a fork of it in a place of one's own": fork,
    "what gateways keep for themselves": prefixes("/v1/stream/__ds/proxy/1"),
    "a signed URL of another stream": by_url("read:mine/1"),
    "a signed URL that was changed": forged_url,
    "a signed URL, to write": by_url("all:*", "POST"),
    "a fixed token whose entry was deleted": deleted_policy,
    "a client's token at the peer port": at_the_peers,
    "a node of another cluster": another_cluster,
    **{f"plain text at --{name}": without_tls(name) for name in ("http", "grpc", "ops", "peer")},
    "a body of 1 GB, announced": announced_body,
    "a body of 1 GB, in chunks": endless_body,
    "a header of 10 MB": long_header,
    "a gigabyte of nothing, packed": bomb,
    "a forged line for the log": log_line,
}
