"""The proxy with authentication enabled, where a token can replace the proxy secret."""

from durable_streams_cluster.auth.authenticator import Guard
from durable_streams_cluster.auth.jwks import Keys
from durable_streams_cluster.auth.policy import parse
from tests.cluster.auth.factories import POLICY, minted
from tests.cluster.features.proxy.servers import ASK, SECRET, Process, Said
from tests.support.asgi import shown
from tests.support.virtual_time_node import WALL_START_MS, World, simulate, started

END_S = WALL_START_MS // 1000 + 60


async def nothing(_: str) -> bytes:
    raise OSError("unexpected JWKS request")


def process(world: World, *answers: Said) -> Process:
    guard = Guard(parse(POLICY), Keys(nothing, world.clock), world.clock)
    return Process(world, *answers, guard=guard)


def bearer(scope: str) -> str:
    return f"Bearer {minted(scope, exp=END_S)}"


def test_a_token_that_allows_it_does_what_the_secret_does() -> None:
    async def main() -> None:
        it = process(await started(), Said().end(), Said().end())
        for scope, status in (("proxy", 201), ("all:*", 403)):
            made = await it.ask(ASK.replace(f"?secret={SECRET}", "") + f"\nauthorization: {bearer(scope)}")
            assert made.status == status, shown(made)
        assert (await it.ask(ASK)).status == 201, "the secret is still accepted"

    simulate(main)


def test_below_a_route_the_token_is_the_proxys_and_the_other_header_the_servers() -> None:
    async def main() -> None:
        it = process(await started(), Said().say(b"x").end())
        request = "GET /x/model/a\nauthorization: Bearer of-the-model\n"
        assert (await it.ask(request)).status == 401
        assert (await it.ask(f"{request}proxy-authorization: {bearer('read:*')}\n")).status == 403
        assert (await it.ask(f"{request}proxy-authorization: {bearer('proxy')}\n")).status == 200
        ((_, _, headers, _),) = it.servers.asked
        assert headers[b"authorization"] == b"Bearer of-the-model"
        assert b"proxy-authorization" not in headers

    simulate(main)
