"""The proxy with authentication enabled, where a token can replace the proxy secret."""

from durable_streams_cluster.auth.authenticator import Authenticator
from durable_streams_cluster.auth.jwks import JwksCache
from durable_streams_cluster.auth.policy import parse
from tests.cluster.auth.factories import POLICY, mint_token
from tests.cluster.features.proxy.servers import CREATE_REQUEST, SECRET, FakeResponse, ProxyProcess
from tests.support.asgi import format_response
from tests.support.virtual_time_node import WALL_START_MS, World, simulate, start_node

EXPIRES_S = WALL_START_MS // 1000 + 60


async def fail_fetch(_: str) -> bytes:
    raise OSError("unexpected JWKS request")


def make_process(world: World, *responses: FakeResponse) -> ProxyProcess:
    authenticator = Authenticator(parse(POLICY), JwksCache(fail_fetch, world.clock), world.clock)
    return ProxyProcess(world, *responses, authenticator=authenticator)


def bearer(scope: str) -> str:
    return f"Bearer {mint_token(scope, exp=EXPIRES_S)}"


def test_accepts_token_with_proxy_scope() -> None:
    async def main() -> None:
        proxy = make_process(await start_node(), FakeResponse().end(), FakeResponse().end())
        for scope, status in (("proxy", 201), ("all:*", 403)):
            response = await proxy.request(
                CREATE_REQUEST.replace(f"?secret={SECRET}", "") + f"\nauthorization: {bearer(scope)}"
            )
            assert response.status == status, format_response(response)
        assert (await proxy.request(CREATE_REQUEST)).status == 201, "the secret is still accepted"

    simulate(main)


def test_passthrough_authenticates_with_proxy_authorization() -> None:
    async def main() -> None:
        proxy = make_process(await start_node(), FakeResponse().emit(b"x").end())
        request = "GET /x/model/a\nauthorization: Bearer of-the-model\n"
        assert (await proxy.request(request)).status == 401
        assert (await proxy.request(f"{request}proxy-authorization: {bearer('read:*')}\n")).status == 403
        assert (await proxy.request(f"{request}proxy-authorization: {bearer('proxy')}\n")).status == 200
        ((_, _, headers, _),) = proxy.upstream.requests
        assert headers[b"authorization"] == b"Bearer of-the-model"
        assert b"proxy-authorization" not in headers

    simulate(main)
