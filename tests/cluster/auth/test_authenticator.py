"""Tests for authentication, principal expiry, and changes of the policy or of issuer keys."""

import asyncio

import pytest

from durable_streams_cluster.auth.authenticator import Guard, Shown
from durable_streams_cluster.auth.jwks import AGAIN_MS, FRESH_MS, Keys
from durable_streams_cluster.auth.policy import parse
from durable_streams_cluster.common.errors import Forbidden, Overloaded, Unauthenticated, Unavailable
from tests.cluster.auth.factories import EC, FIXED, NOW_S, POLICY, RSA, issued, jwks, looped, minted


class Clock:
    def __init__(self) -> None:
        self.now_ms = 1000 * NOW_S

    def steady_ms(self) -> int:
        return self.now_ms

    def steady_ns(self) -> int:
        return 1_000_000 * self.now_ms

    def wall_ms(self) -> int:
        return self.now_ms


class World:
    def __init__(self, policy: str = POLICY) -> None:
        self.clock = Clock()
        self.asked: list[str] = []
        self.jwks = jwks(rsa=RSA)
        self.keys = Keys(self.read, self.clock)
        self.guard = Guard(parse(policy), self.keys, self.clock)

    async def read(self, where: str) -> bytes:
        self.asked.append(where)
        for _ in range(9):
            await asyncio.sleep(0)
        if not self.jwks:
            raise OSError("issuer is down")
        return self.jwks.encode()


@looped
async def test_each_way_to_say_who_one_is() -> None:
    world = World()
    for shown, operation, path in (
        (Shown(FIXED), "append", "billing/1"),
        (Shown(minted("read:chats/42")), "read", "chats/42"),
        (Shown(issued()), "delete", "users/ann/1"),
        (Shown(None, ("cn", "worker.test")), "append", "jobs/1"),
        (Shown(), "read", "public/1"),
    ):
        assert world.guard.known(shown) is None
        principal = await world.guard.identify(shown)
        principal.check(operation, path)  # type: ignore[arg-type]
        assert world.guard.known(shown) is principal
        with pytest.raises((Forbidden, Unauthenticated)):
            principal.check("read", "another")
        with pytest.raises((Forbidden, Unauthenticated)):
            principal.check_admin()


@looped
async def test_who_shows_nothing_is_told_to_and_who_may_not_is_told_what_it_takes() -> None:
    world = World()
    with pytest.raises(Unauthenticated, match=r"no token was sent; required scope: read:a%20b$") as nobody:
        (await world.guard.identify(Shown())).check("read", "a b")
    assert not nobody.value.shown
    with pytest.raises(Forbidden, match="lacks the required scope: list:\\*") as forbidden:
        (await world.guard.identify(Shown(FIXED))).check_list("")
    assert forbidden.value.needed == "list:*"
    with pytest.raises(Unauthenticated, match="issuer is not trusted") as wrong:
        await world.guard.identify(Shown(minted("read:a", iss="x")))
    assert wrong.value.shown
    with pytest.raises(Unauthenticated, match="no token was sent"):
        await World("").guard.identify(Shown())


@looped
async def test_a_token_ends() -> None:
    world = World()
    principal = await world.guard.identify(Shown(token := minted("read:a")))
    world.clock.now_ms += 70_000
    assert not principal.holds(world.clock.wall_ms())
    assert world.guard.known(Shown(token)) is None
    with pytest.raises(Unauthenticated, match="has expired"):
        await world.guard.identify(Shown(token))


@looped
async def test_a_change_of_the_policy_holds_for_those_who_are_here() -> None:
    world = World()
    told: list[None] = []
    world.guard.on_change.append(lambda: told.append(None))
    fixed = await world.guard.identify(Shown(FIXED))
    world.guard.adopt(parse(""))
    assert told == [None]
    assert not fixed.holds(world.clock.wall_ms())
    with pytest.raises(Unauthenticated):
        await world.guard.identify(Shown(FIXED))


@looped
async def test_a_change_while_an_issuer_is_asked_for_its_keys() -> None:
    world = World()
    identifying = asyncio.ensure_future(world.guard.identify(Shown(issued())))
    for _ in range(5):
        await asyncio.sleep(0)
    assert world.asked
    world.guard.adopt(parse(""))
    with pytest.raises(Unauthenticated, match="issuer is not trusted"):
        await identifying


@looped
async def test_a_new_key_is_asked_for_when_a_token_names_it_and_not_for_every_such_token() -> None:
    world = World()
    await world.guard.identify(Shown(issued()))
    world.jwks = jwks(new=EC)
    new = Shown(issued(EC, "ES256", "new"))
    with pytest.raises(Unauthenticated, match="not in the issuer's JWKS"):
        await world.guard.identify(new)  # The last fetch was too recent.
    world.clock.now_ms += AGAIN_MS
    both = await asyncio.gather(world.guard.identify(new), world.guard.identify(Shown(issued(EC, "ES256", "new", a=1))))
    assert len(both) == 2
    assert len(world.asked) == 2, "concurrent requests share one fetch"
    for _ in range(100):
        with pytest.raises(Unauthenticated):
            await world.guard.identify(Shown(issued(kid="unknown")))
    assert len(world.asked) == 2


@looped
async def test_an_issuer_that_cannot_be_asked() -> None:
    world = World()
    world.jwks = ""
    with pytest.raises(Unavailable, match=r"failed to load the JWKS of issuer 'https://login.test/'"):
        await world.guard.identify(Shown(issued()))
    assert world.keys.problems == {"keys.json": "issuer is down"}
    world.jwks = jwks(rsa=RSA)
    world.clock.now_ms += AGAIN_MS
    await world.guard.identify(Shown(issued()))
    world.jwks = ""
    world.clock.now_ms += FRESH_MS
    await world.guard.identify(Shown(issued(exp=NOW_S + 9999)))  # The cached keys stay valid.


@looped
async def test_what_is_asked_for_is_counted_by_entry() -> None:
    world = World()
    for shown in (Shown(FIXED), Shown(minted("read:a", sub="ann")), Shown(minted("read:a", sub="bob"))):
        (await world.guard.identify(shown)).spend(world.clock.steady_ms, requests=1, appended=5)
    counted = {name: (each.requests, each.appended) for name, each in world.guard.counted.items()}
    assert counted == {"token billing": (1, 5), "durable-streams": (2, 10)}


@looped
async def test_a_gateway_is_not_bounded_for_all_whom_it_asks_for() -> None:
    world = World(POLICY + "[limits]\nrequests-per-second = 1\n")
    assert (await world.guard.identify(Shown(minted("all:* all:__ds/")))).usage is None
    assert (await world.guard.identify(Shown(minted("all:*")))).usage is not None


@looped
async def test_whoever_comes_with_another_token_has_used_what_they_used() -> None:
    world = World(POLICY + "[limits]\nrequests-per-second = 1\n")
    for number in range(2):
        principal = await world.guard.identify(Shown(minted("read:a", sub="ann", jti=str(number))))
        assert principal.usage is not None
        if number:
            with pytest.raises(Overloaded):
                principal.usage.spend(world.clock.steady_ms(), requests=1)
        else:
            principal.usage.spend(world.clock.steady_ms(), requests=1)


@looped
async def test_a_look_finds_what_a_request_had_read_again() -> None:
    """Regression: if a request fetched the new keys before the poll, principals of the old key stayed valid."""
    world = World()
    (issuer,) = (each for each in parse(POLICY).issuers.values() if each.jwks)
    await world.guard.identify(Shown(issued()))
    world.jwks = jwks(new=EC)
    world.clock.now_ms += AGAIN_MS
    await world.guard.identify(Shown(issued(EC, "ES256", "new")))
    assert await world.keys.look(issuer)
    assert not await world.keys.look(issuer)


@looped
async def test_keys_that_were_read_first_do_not_take_the_place_of_newer_ones() -> None:
    """Regression: a load that started before a key rotation finished last and briefly removed the new key."""
    world = World()
    (issuer,) = (each for each in parse(POLICY).issuers.values() if each.jwks)
    held, reads = asyncio.Event(), list[str]()

    async def read(_: str) -> bytes:
        reads.append(world.jwks)
        found = world.jwks.encode()
        if len(reads) == 2:
            await held.wait()
        return found

    keys = Keys(read, world.clock)
    await keys.of(issuer)
    slow = asyncio.create_task(keys.look(issuer))
    await asyncio.sleep(0)
    world.jwks = jwks(rsa=RSA, new=EC)
    fast = asyncio.create_task(keys.look(issuer))
    for _ in range(5):
        await asyncio.sleep(0)
    held.set()
    await asyncio.gather(slow, fast)
    assert len(await keys.of(issuer)) == 2
