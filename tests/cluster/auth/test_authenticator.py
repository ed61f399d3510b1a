"""Tests for authentication, principal expiry, and changes of the policy or of issuer keys."""

import asyncio
import tracemalloc

import pytest

from durable_streams_cluster.auth import authenticator as authenticator_module
from durable_streams_cluster.auth.authenticator import Authenticator, Credentials
from durable_streams_cluster.auth.jwks import MAX_AGE_MS, MAX_STALE_MS, MAX_WAITERS, MIN_REFRESH_INTERVAL_MS, JwksCache
from durable_streams_cluster.auth.policy import parse
from durable_streams_cluster.common.errors import Forbidden, Overloaded, Unauthenticated, Unavailable
from durable_streams_cluster.common.limits import MIB
from durable_streams_cluster.telemetry.metrics import Metrics
from durable_streams_cluster.telemetry.supervisor import Supervisor
from tests.cluster.auth.factories import (
    EC,
    ISSUER,
    NOW_S,
    POLICY,
    RSA,
    STATIC_TOKEN,
    external_token,
    jwks,
    mint_token,
)


class FakeClock:
    def __init__(self) -> None:
        self.now_ms = 1000 * NOW_S

    def monotonic_ms(self) -> int:
        return self.now_ms

    def monotonic_ns(self) -> int:
        return 1_000_000 * self.now_ms

    def wall_ms(self) -> int:
        return self.now_ms


class World:
    def __init__(self, policy: str = POLICY) -> None:
        self.clock = FakeClock()
        self.fetches: list[str] = []
        self.jwks = jwks(rsa=RSA)
        self.jwks_cache = JwksCache(self.read, self.clock)
        self.authenticator = Authenticator(parse(policy), self.jwks_cache, self.clock, Supervisor(Metrics()))

    async def read(self, location: str) -> bytes:
        self.fetches.append(location)
        for _ in range(9):
            await asyncio.sleep(0)
        if not self.jwks:
            raise OSError("issuer is down")
        return self.jwks.encode()


async def test_authenticates_each_kind_of_credentials() -> None:
    world = World()
    for credentials, operation, path in (
        (Credentials(STATIC_TOKEN), "append", "billing/1"),
        (Credentials(mint_token("read:chats/42")), "read", "chats/42"),
        (Credentials(external_token()), "delete", "users/ann/1"),
        (Credentials(None, ("cn", "worker.test")), "append", "jobs/1"),
        (Credentials(), "read", "public/1"),
    ):
        assert world.authenticator.cached_principal(credentials) is None
        principal = await world.authenticator.authenticate(credentials)
        principal.check(operation, path)  # type: ignore[arg-type]
        assert world.authenticator.cached_principal(credentials) is principal
        with pytest.raises((Forbidden, Unauthenticated)):
            principal.check("read", "another")
        with pytest.raises((Forbidden, Unauthenticated)):
            principal.check_admin()


async def test_errors_name_the_required_scope() -> None:
    world = World()
    with pytest.raises(Unauthenticated, match=r"no token was sent; required scope: read:a%20b$") as anonymous:
        (await world.authenticator.authenticate(Credentials())).check("read", "a b")
    assert not anonymous.value.has_credentials
    with pytest.raises(Forbidden, match="lacks the required scope: list:\\*") as forbidden:
        (await world.authenticator.authenticate(Credentials(STATIC_TOKEN))).check_list("")
    assert forbidden.value.required_scope == "list:*"
    with pytest.raises(Unauthenticated, match="issuer is not trusted") as untrusted:
        await world.authenticator.authenticate(Credentials(mint_token("read:a", iss="x")))
    assert untrusted.value.has_credentials
    with pytest.raises(Unauthenticated, match="no token was sent"):
        await World("").authenticator.authenticate(Credentials())


async def test_principal_expires_with_token() -> None:
    world = World()
    principal = await world.authenticator.authenticate(Credentials(token := mint_token("read:a")))
    world.clock.now_ms += 70_000
    assert not principal.is_valid(world.clock.wall_ms())
    assert world.authenticator.cached_principal(Credentials(token)) is None
    with pytest.raises(Unauthenticated, match="has expired"):
        await world.authenticator.authenticate(Credentials(token))


async def test_policy_change_invalidates_principals() -> None:
    world = World()
    notifications: list[None] = []
    world.authenticator.on_change.append(lambda: notifications.append(None))
    principal = await world.authenticator.authenticate(Credentials(STATIC_TOKEN))
    world.authenticator.set_policy(parse(""))
    assert notifications == [None]
    assert not principal.is_valid(world.clock.wall_ms())
    with pytest.raises(Unauthenticated):
        await world.authenticator.authenticate(Credentials(STATIC_TOKEN))


async def test_policy_change_during_jwks_fetch_applies() -> None:
    world = World()
    pending = asyncio.ensure_future(world.authenticator.authenticate(Credentials(external_token())))
    for _ in range(5):
        await asyncio.sleep(0)
    assert world.fetches
    world.authenticator.set_policy(parse(""))
    with pytest.raises(Unauthenticated, match="issuer is not trusted"):
        await pending


async def test_unknown_key_triggers_rate_limited_jwks_fetch() -> None:
    world = World()
    await world.authenticator.authenticate(Credentials(external_token()))
    world.jwks = jwks(new=EC)
    new = Credentials(external_token(EC, "ES256", "new"))
    with pytest.raises(Unauthenticated, match="not in the issuer's JWKS"):
        await world.authenticator.authenticate(new)  # The last fetch was too recent.
    world.clock.now_ms += MIN_REFRESH_INTERVAL_MS
    both = await asyncio.gather(
        world.authenticator.authenticate(new),
        world.authenticator.authenticate(Credentials(external_token(EC, "ES256", "new", a=1))),
    )
    assert len(both) == 2
    assert len(world.fetches) == 2, "concurrent requests share one fetch"
    for _ in range(100):
        with pytest.raises(Unauthenticated):
            await world.authenticator.authenticate(Credentials(external_token(kid="unknown")))
    assert len(world.fetches) == 2


async def test_unreachable_issuer_is_unavailable_unless_keys_are_cached() -> None:
    world = World()
    world.jwks = ""
    with pytest.raises(Unavailable, match=r"failed to load the JWKS of issuer 'https://login.test/'"):
        await world.authenticator.authenticate(Credentials(external_token()))
    assert world.jwks_cache.errors == {"keys.json": "issuer is down"}
    world.jwks = jwks(rsa=RSA)
    world.clock.now_ms += MIN_REFRESH_INTERVAL_MS
    await world.authenticator.authenticate(Credentials(external_token()))
    world.jwks = ""
    world.clock.now_ms += MAX_AGE_MS
    await world.authenticator.authenticate(Credentials(external_token(exp=NOW_S + 9999)))  # The cached keys stay valid.


async def test_counts_usage_by_policy_entry() -> None:
    world = World()
    for credentials in (
        Credentials(STATIC_TOKEN),
        Credentials(mint_token("read:a", sub="ann")),
        Credentials(mint_token("read:a", sub="bob")),
    ):
        (await world.authenticator.authenticate(credentials)).charge(
            world.clock.monotonic_ms, requests=1, append_bytes=5
        )
    totals = {
        name: (counters.requests, counters.append_bytes) for name, counters in world.authenticator.counters.items()
    }
    assert totals == {"token billing": (1, 5), "durable-streams": (2, 10)}


async def test_gateway_is_not_rate_limited() -> None:
    world = World(POLICY + "[limits]\nrequests-per-second = 1\n")
    assert (await world.authenticator.authenticate(Credentials(mint_token("all:* all:__ds/")))).rate_limiter is None
    assert (await world.authenticator.authenticate(Credentials(mint_token("all:*")))).rate_limiter is not None


async def test_tokens_of_one_subject_share_a_rate_limit() -> None:
    world = World(POLICY + "[limits]\nrequests-per-second = 1\n")
    for number in range(2):
        principal = await world.authenticator.authenticate(
            Credentials(mint_token("read:a", sub="ann", jti=str(number)))
        )
        assert principal.rate_limiter is not None
        if number:
            with pytest.raises(Overloaded):
                principal.rate_limiter.charge(world.clock.monotonic_ms(), requests=1)
        else:
            principal.rate_limiter.charge(world.clock.monotonic_ms(), requests=1)


async def test_poll_reports_key_change_found_by_request() -> None:
    """Regression: if a request fetched the new keys before the poll, principals of the old key stayed valid."""
    world = World()
    (issuer,) = (candidate for candidate in parse(POLICY).issuers.values() if candidate.jwks)
    await world.authenticator.authenticate(Credentials(external_token()))
    world.jwks = jwks(new=EC)
    world.clock.now_ms += MIN_REFRESH_INTERVAL_MS
    await world.authenticator.authenticate(Credentials(external_token(EC, "ES256", "new")))
    assert await world.jwks_cache.poll(issuer)
    assert not await world.jwks_cache.poll(issuer)


async def test_slow_load_does_not_overwrite_newer_keys() -> None:
    """Regression: a load that started before a key rotation finished last and briefly removed the new key."""
    world = World()
    (issuer,) = (candidate for candidate in parse(POLICY).issuers.values() if candidate.jwks)
    release = asyncio.Event()
    reads = list[str]()

    async def read(_: str) -> bytes:
        reads.append(world.jwks)
        body = world.jwks.encode()
        if len(reads) == 2:
            await release.wait()
        return body

    keys = JwksCache(read, world.clock)
    await keys.get(issuer)
    slow = asyncio.create_task(keys.poll(issuer))
    await asyncio.sleep(0)
    world.jwks = jwks(rsa=RSA, new=EC)
    fast = asyncio.create_task(keys.poll(issuer))
    for _ in range(5):
        await asyncio.sleep(0)
    release.set()
    await asyncio.gather(slow, fast)
    assert len(await keys.get(issuer)) == 2


@pytest.mark.parametrize(("scope_count", "token_count"), [(1, 600), (80, 40), (320, 10)])
async def test_cache_memory_stays_within_limit(
    monkeypatch: pytest.MonkeyPatch, scope_count: int, token_count: int
) -> None:
    monkeypatch.setattr(authenticator_module, "MAX_CACHE_BYTES", MIB)
    world = World(POLICY + "[limits]\nappend-bytes-per-second = 1")
    scope = " ".join(f"all:{number}/" for number in range(scope_count))
    await world.authenticator.authenticate(Credentials(mint_token(scope)))
    tracemalloc.start()
    try:
        for number in range(token_count):
            await world.authenticator.authenticate(Credentials(mint_token(scope, sub=f"user-{number}")))
            used_bytes, _ = tracemalloc.get_traced_memory()
            assert used_bytes < MIB
    finally:
        tracemalloc.stop()


async def test_rate_limit_debt_survives_cache_flood(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(authenticator_module, "MAX_CACHE_BYTES", 4 * authenticator_module.PRINCIPAL_BYTES)
    world = World(POLICY + "[limits]\nappend-bytes-per-second = 1")

    async def append(subject: str, size: int) -> None:
        principal = await world.authenticator.authenticate(Credentials(mint_token("append:*", sub=subject)))
        principal.charge(world.clock.monotonic_ms, append_bytes=size)

    await append("ann", 1000)
    for number in range(20):
        await append(f"other-{number}", 0)
    assert len(world.authenticator._rate_limiters) <= 4, "limiters without debt are dropped"
    with pytest.raises(Overloaded):
        await append("ann", 1)


@pytest.mark.parametrize(("document", "trusted_ms"), [("", MAX_STALE_MS), ('{"keys": []}', MAX_AGE_MS)])
async def test_drops_keys_that_issuer_no_longer_serves(document: str, trusted_ms: int) -> None:
    policy = POLICY.replace("keys.json", "https://login.test/keys")
    world = World(policy)
    issuer = parse(policy).issuers[ISSUER]
    await world.jwks_cache.get(issuer)
    world.jwks = document
    world.clock.now_ms += trusted_ms - MIN_REFRESH_INTERVAL_MS
    assert not await world.jwks_cache.poll(issuer)
    assert await world.jwks_cache.get(issuer)
    world.clock.now_ms += MIN_REFRESH_INTERVAL_MS
    assert await world.jwks_cache.poll(issuer)
    with pytest.raises(Unavailable):
        await world.jwks_cache.get(issuer)
    world.jwks = jwks(rsa=RSA)
    world.clock.now_ms += MIN_REFRESH_INTERVAL_MS
    assert await world.jwks_cache.get(issuer)


async def test_limits_requests_that_wait_for_keys() -> None:
    world = World()
    issuer = parse(POLICY).issuers[ISSUER]
    waiters = [asyncio.create_task(world.jwks_cache.get(issuer)) for _ in range(MAX_WAITERS)]
    await asyncio.sleep(0)
    with pytest.raises(Unavailable, match="too many requests are waiting"):
        await world.authenticator.authenticate(Credentials(external_token()))
    await world.authenticator.authenticate(Credentials(STATIC_TOKEN))

    waiters.pop().cancel()
    await asyncio.sleep(0)
    assert not any(waiter.done() for waiter in waiters)
    await world.authenticator.authenticate(Credentials(external_token()))  # Takes the cancelled request's place.
    assert all(await asyncio.gather(*waiters))
    assert len(world.fetches) == 1
