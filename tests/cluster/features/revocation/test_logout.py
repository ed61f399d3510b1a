"""The cutoff that a logout chooses, and the credentials that it covers."""

import asyncio
import math

import jwt
import pytest

from durable_streams_client import tokens
from durable_streams_cluster.api.validation import BadRequest
from durable_streams_cluster.auth.authenticator import Credentials
from durable_streams_cluster.auth.policy import parse
from durable_streams_cluster.auth.principal import Principal
from durable_streams_cluster.common.errors import ClusterError, Unauthenticated
from durable_streams_cluster.features.revocation.logout import LogoutService
from durable_streams_cluster.features.revocation.store import RevocationStore
from tests.cluster.auth.factories import SIGNING_KEY
from tests.cluster.auth.test_revocation import make_authenticator
from tests.support.virtual_time_node import World, start_node

pytestmark = pytest.mark.loop("virtual")

ISSUERS = ["https://one.test/", "https://two.test/"]
SIGNING = f'[signing]\nkeys = ["{SIGNING_KEY}"]\n'
EXTERNAL = "".join(
    f'[[issuer]]\nissuer = "{name}"\naudience = "streams"\nsecret = "{SIGNING_KEY}"\nclaim = "scope"\n'
    for name in ISSUERS
)


class Server:
    def __init__(self, world: World, policy: str | None = SIGNING + EXTERNAL) -> None:
        self.clock = world.clock
        self.auth = make_authenticator(world.clock)
        if policy is not None:
            self.auth.set_policy(parse(policy))
        store = RevocationStore(world.streams, self.auth.revocation_list, world.clock)
        self.log_out = LogoutService(store, self.auth, world.clock).log_out

    def now_s(self) -> float:
        return self.clock.wall_ms() / 1000

    def issue(self, issuer: str, skew_s: float = 0, subject: str = "ann", scope: str = "read:*") -> Credentials:
        """Return a token whose ``iat`` has whole seconds, from a clock that is ``skew_s`` ahead."""
        claims = {"iss": issuer, "sub": subject, "scope": scope, "iat": int(self.now_s() + skew_s), "exp": 1 << 35}
        if issuer != tokens.ISSUER:
            claims["aud"] = "streams"
        return Credentials(jwt.encode(claims, jwt.Key.load(SIGNING_KEY, "HS256")))

    async def log_in(self, issuer: str, skew_s: float = 0, subject: str = "ann") -> Principal:
        return await self.auth.authenticate(self.issue(issuer, skew_s, subject))

    async def assert_revoked(self, credentials: Credentials) -> None:
        with pytest.raises(Unauthenticated, match="revoked"):
            await self.auth.authenticate(credentials)


@pytest.mark.parametrize("skew_s", [-0.2, 0, 0.2])
async def test_separates_old_and_new_tokens_of_every_issuer(skew_s: float) -> None:
    server = Server(await start_node())
    issuers = [tokens.ISSUER, *ISSUERS]
    for tenths in range(10):
        await asyncio.sleep(tenths / 10)
        old = [server.issue(issuer, skew_s) for issuer in issuers]
        await server.log_out("ann", None)
        for credentials in old:
            await server.assert_revoked(credentials)
        for issuer in issuers:
            await server.log_in(issuer, skew_s)


async def test_ends_what_an_issuers_token_started() -> None:
    server = Server(await start_node(), EXTERNAL)
    assert server.auth.accepts_jwts
    ann = await server.log_in(ISSUERS[0])
    bob = await server.log_in(ISSUERS[0], subject="bob")
    denials: list[ClusterError] = []
    watch = server.auth.revocations.watch
    with watch(ann, lambda _: None, denials.append), watch(bob, lambda _: None, denials.append):
        await server.log_out("ann", None)
        await asyncio.sleep(1)
    assert [type(denial) for denial in denials] == [Unauthenticated]
    await server.auth.resolve(bob.credential)
    with pytest.raises(Unauthenticated):
        await server.auth.resolve(ann.credential)  # Subscriptions and signed URLs depend on this.


@pytest.mark.parametrize(("issuer", "skew_s"), [(ISSUERS[0], 8), (tokens.ISSUER, 60)])
async def test_follows_issuer_whose_clock_is_ahead(issuer: str, skew_s: int) -> None:
    server = Server(await start_node())
    old = server.issue(issuer, skew_s)
    await server.auth.authenticate(old)
    await server.log_out("ann", None)
    await server.assert_revoked(old)
    await server.log_in(issuer, skew_s)


@pytest.mark.parametrize(("issuer", "skew_s"), [(ISSUERS[0], 12), (tokens.ISSUER, 302)])
async def test_rejects_token_that_would_outlast_logout(issuer: str, skew_s: int) -> None:
    server = Server(await start_node())
    with pytest.raises(Unauthenticated, match="in the future"):
        await server.log_in(issuer, skew_s)


@pytest.mark.parametrize("skew_s", [-60, 60])
async def test_follows_callers_clock_for_minted_tokens(skew_s: int) -> None:
    server = Server(await start_node(), SIGNING)
    old = server.issue(tokens.ISSUER, skew_s)
    await server.log_out("ann", int(server.now_s() + skew_s))
    await server.assert_revoked(old)
    await server.log_in(tokens.ISSUER, skew_s)


@pytest.mark.parametrize("skew_s", [-8, 8])
async def test_covers_both_callers_and_issuers_clock(skew_s: int) -> None:
    server = Server(await start_node())
    old = [server.issue(tokens.ISSUER, skew_s), server.issue(ISSUERS[0])]
    await server.log_out("ann", server.now_s() + skew_s)
    for credentials in old:
        await server.assert_revoked(credentials)
    await server.log_in(tokens.ISSUER, skew_s)
    await server.log_in(ISSUERS[0])


@pytest.mark.parametrize("skew_s", [-301, 301, math.nan])
async def test_rejects_implausible_time(skew_s: float) -> None:
    server = Server(await start_node())
    with pytest.raises(BadRequest, match="check the clocks"):
        await server.log_out("ann", server.now_s() + skew_s)


@pytest.mark.parametrize("name", ["billing", "token billing", "worker.test"])
async def test_reports_credential_that_remains_valid(name: str) -> None:
    server = Server(await start_node(), None)
    user = server.issue(tokens.ISSUER, subject=name)
    with pytest.raises(BadRequest, match="change the auth file"):
        await server.log_out(name, None)
    await server.assert_revoked(user)


@pytest.mark.parametrize("name", ["gateway", "operator"])
async def test_logs_out_user_with_name_of_internal_subject(name: str) -> None:
    server = Server(await start_node(), None)
    user = server.issue(tokens.ISSUER, subject=name)
    await server.log_out(name, None)
    await server.assert_revoked(user)


async def test_revokes_token_with_gateway_scopes() -> None:
    server = Server(await start_node())
    old = server.issue(tokens.ISSUER, scope="all:__ds/")
    await server.log_out("ann", None)
    await server.assert_revoked(old)
