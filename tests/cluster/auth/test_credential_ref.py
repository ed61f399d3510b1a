"""Tests of resolving a stored credential reference after the policy or the issuer's keys changed."""

from hashlib import sha256

import msgspec
import pytest

from durable_streams_cluster.auth.authenticator import Credentials
from durable_streams_cluster.auth.credential_ref import CredentialRef
from durable_streams_cluster.auth.jwks import MIN_REFRESH_INTERVAL_MS
from durable_streams_cluster.auth.policy import parse
from durable_streams_cluster.common.errors import Unauthenticated, Unavailable
from tests.cluster.auth.factories import (
    AUDIENCE,
    EC,
    ED,
    ISSUER,
    POLICY,
    RSA,
    SIGNING_KEY,
    STATIC_TOKEN,
    external_token,
    jwks,
    mint_token,
)
from tests.cluster.auth.test_authenticator import World

CREDENTIALS = {
    "static": Credentials(STATIC_TOKEN),
    "minted": Credentials(mint_token("read:chats/")),
    "external": Credentials(external_token(streams="read:news/")),
    "certificate": Credentials(None, ("worker.test",)),
    "anonymous": Credentials(),
}


async def store(world: World, credentials: Credentials) -> CredentialRef:
    principal = await world.authenticator.authenticate(credentials)
    return msgspec.json.decode(msgspec.json.encode(principal.credential), type=CredentialRef)


@pytest.mark.parametrize("kind", CREDENTIALS)
async def test_reference_survives_expiry_and_restart(kind: str) -> None:
    world = World()
    restarted = World()
    original = await world.authenticator.authenticate(CREDENTIALS[kind])
    restarted.clock.now_ms += 10**9
    resolved = await restarted.authenticator.resolve(await store(world, CREDENTIALS[kind]))
    assert (resolved.owner(), resolved.scopes.texts) == (original.owner(), original.scopes.texts)
    assert resolved.is_valid(restarted.clock.now_ms)


@pytest.mark.parametrize(
    ("kind", "old", "new"),
    [
        ("static", sha256(STATIC_TOKEN.encode()).hexdigest(), "0" * 64),
        ("minted", SIGNING_KEY, SIGNING_KEY[::-1]),
        ("external", ISSUER, "https://other.test/"),
        ("external", f'audience = "{AUDIENCE}"', 'audience = "other"'),
        ("external", '"RS256", ', ""),
        ("certificate", "worker.test", "other.test"),
        ("anonymous", '[anonymous]\nallow = ["read:public/"]', ""),
    ],
)
async def test_policy_change_revokes_only_the_affected_credential(kind: str, old: str, new: str) -> None:
    world = World()
    stored = {name: await store(world, credentials) for name, credentials in CREDENTIALS.items()}
    await world.authenticator.resolve(stored[kind])
    world.authenticator.set_policy(parse(POLICY.replace(old, new)))
    with pytest.raises(Unauthenticated, match="revoked"):
        await world.authenticator.resolve(stored.pop(kind))
    for credential in stored.values():
        await world.authenticator.resolve(credential)


async def test_resolved_principal_has_the_reduced_scopes() -> None:
    world = World()
    static = await store(world, CREDENTIALS["static"])
    external = await store(world, CREDENTIALS["external"])
    world.authenticator.set_policy(parse(POLICY.replace("read+append:", "read:").replace('claim = "streams"', "")))
    assert (await world.authenticator.resolve(static)).scopes.texts == ("read:billing/",)
    assert (await world.authenticator.resolve(external)).scopes.texts == ("all:users/ann/",)


async def test_reference_follows_the_keys_of_the_issuer() -> None:
    world = World()
    other_node = World()
    world.jwks = jwks(rsa=RSA, ec=EC, ed=ED)
    old = await store(world, CREDENTIALS["external"])
    new = await store(world, Credentials(external_token(EC, "ES256", "ec")))
    await other_node.authenticator.resolve(old)
    other_node.jwks = jwks(rsa=ED, ec=EC)
    other_node.clock.now_ms += MIN_REFRESH_INTERVAL_MS
    await other_node.authenticator.resolve(new)
    other_node.authenticator.invalidate_principals()
    with pytest.raises(Unauthenticated):
        await other_node.authenticator.resolve(old)


async def test_unreachable_issuer_is_not_revocation() -> None:
    restarted = World()
    restarted.jwks = ""
    with pytest.raises(Unavailable):
        await restarted.authenticator.resolve(await store(World(), CREDENTIALS["external"]))
