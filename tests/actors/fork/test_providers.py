"""Forking from an endpoint that has the limits and errors of public providers."""

import asyncio
import time
from contextlib import asynccontextmanager

import pytest

from flashblocks.actors.execution.pre_fork_proxy import PreForkProxy
from flashblocks.actors.fork.bootstrap import ForkOptions, prepare_fork
from flashblocks.actors.fork.endpoints import ForkFetchError
from flashblocks.actors.fork.reader import ForkReader
from flashblocks.fork.requests import StateKey
from flashblocks.wire.jsonrpc import RpcError
from tests.actors.fork.mock_provider import HEAD, MockProvider, error, result

ACCOUNT = "0x" + "77" * 20
OLD_BLOCK = "0x10"
UNREAD_ACCOUNT = StateKey(b"\x55" * 20)


def known_bug(reason):
    return pytest.mark.xfail(raises=(ForkFetchError, AssertionError), strict=True, reason=reason)


@asynccontextmanager
async def forked(provider, directory, calls_per_s=0.0):
    """Fork the provider's chain, and yield the reader that a running component would use."""
    async with provider.serving() as url:
        options = ForkOptions(urls=(url,), calls_per_s=calls_per_s, directory=directory)
        reader = ForkReader((await prepare_fork(options, int(time.time()))).file)
        try:
            yield reader
        finally:
            await reader.close()


async def call_before_fork(reader, method, *params):
    """Call an RPC method for which the local chain has no result."""

    async def not_found(*_):
        return None

    names = ("eth_getBalance", "eth_call", "eth_getLogs", "eth_getTransactionReceipt")
    methods = PreForkProxy(reader, HEAD + 1, lambda _: False).wrap_methods(dict.fromkeys(names, not_found))
    return await methods[method](*params)


def batches_of_ten(body):
    if isinstance(body, list) and len(body) > 10:
        return 413, error({}, -32014, "too many RPC calls in batch request")
    return None


def batches_of_three(body):
    if isinstance(body, list) and len(body) > 3:
        return 500, [error(call, 31, "Batch of more than 3 requests are not allowed") for call in body]
    return None


def no_proofs(body):
    if isinstance(body, dict) and body["method"] == "eth_getProof":
        return 400, error(body, -32602, "distance to target block exceeds maximum proof window")
    return batches_of_three(body)


def rate_limit(provider, call):
    return error(call, -32016, "over rate limit") if provider.exceeds(25) else None


def once(respond):
    return lambda provider, call: respond(call) if provider.calls == 20 else None


def failing_for_old_block(code, message, **fields):
    return MockProvider(
        on_call=lambda _, call: error(call, code, message, **fields) if repr(OLD_BLOCK) in str(call) else None
    )


BATCH_DISCARDED = [
    # Not strict: on a slow enough machine the client stays below the limit.
    pytest.mark.xfail(raises=ForkFetchError, reason="one rate-limited call discards its whole batch"),
    pytest.mark.long,
]
ERROR_IS_FINAL = known_bug("one error response ends the start")
TRANSIENT_ERRORS = {
    "error without an id": lambda _: {"code": -32005, "message": "Too Many Requests"},
    "unhealthy backend": lambda call: error(call, -32011, "no backend is currently healthy"),
    "timeout": lambda call: error(call, 30, "Request timeout on the free tier"),
    "null result": lambda call: result(call, None),
}


@pytest.mark.parametrize(
    ("behaviour", "calls_per_s"),
    [
        pytest.param({}, 0, id="no limits"),
        pytest.param({"on_request": batches_of_ten}, 0, id="batches of ten"),
        pytest.param({"on_request": batches_of_three}, 0, id="batches of three"),
        pytest.param({"on_request": no_proofs}, 0, id="proofs rejected with status 400", marks=ERROR_IS_FINAL),
        pytest.param({"on_request": batches_of_ten, "on_call": rate_limit}, 0, id="rate limit", marks=BATCH_DISCARDED),
        pytest.param({"on_call": rate_limit}, 10, id="own cap below the rate limit", marks=BATCH_DISCARDED),
        *(
            pytest.param({"on_call": once(respond)}, 0, id=name, marks=ERROR_IS_FINAL)
            for name, respond in TRANSIENT_ERRORS.items()
        ),
    ],
)
async def test_fork_starts(behaviour, calls_per_s, tmp_path):
    provider = MockProvider(**behaviour)
    async with forked(provider, tmp_path, calls_per_s) as reader:
        await assert_still_reads(provider, reader)


async def assert_still_reads(provider, reader):
    calls = provider.calls
    await reader.read([UNREAD_ACCOUNT])
    assert provider.calls > calls


@known_bug("the error marks the endpoint as unusable")
@pytest.mark.parametrize(
    ("method", "params", "code", "message"),
    [
        ("eth_getBalance", (ACCOUNT, OLD_BLOCK), -32603, "state at block #17 is pruned"),
        ("eth_call", ({"to": ACCOUNT}, OLD_BLOCK), 3, "execution reverted: UNAUTHORIZED"),
    ],
)
async def test_error_for_a_user_request_does_not_disable_the_endpoint(method, params, code, message, tmp_path):
    provider = failing_for_old_block(code, message)
    async with forked(provider, tmp_path) as reader:
        with pytest.raises(RpcError):
            await call_before_fork(reader, method, *params)
        await assert_still_reads(provider, reader)


@known_bug("the error is replaced by a generic one")
async def test_revert_at_an_old_block_keeps_its_code_and_data(tmp_path):
    async with forked(failing_for_old_block(3, "execution reverted", data="0x12345678"), tmp_path) as reader:
        with pytest.raises(RpcError) as raised:
            await call_before_fork(reader, "eth_call", {"to": ACCOUNT}, OLD_BLOCK)
    assert (raised.value.code, raised.value.data) == (3, "0x12345678")


@pytest.mark.long
@known_bug("the error is retried as a rate limit")
async def test_too_many_logs_is_reported_without_retries(tmp_path):
    provider = failing_for_old_block(-32005, "query returned more than 10000 results")
    async with forked(provider, tmp_path) as reader:
        calls = provider.calls
        with pytest.raises(RpcError):
            await call_before_fork(reader, "eth_getLogs", {"fromBlock": OLD_BLOCK, "toBlock": "0x1000"})
        assert provider.calls == calls + 1
        await assert_still_reads(provider, reader)


@known_bug("status 403 marks the endpoint as unusable")
async def test_forbidden_access_list_request_does_not_disable_the_endpoint(tmp_path):
    def on_request(body):
        if isinstance(body, dict) and body["method"] == "eth_createAccessList":
            return 403, error(body, -32601, "rpc method is not whitelisted")
        return batches_of_ten(body)

    provider = MockProvider(on_request)
    async with forked(provider, tmp_path) as reader:
        await asyncio.gather(*(reader.read([StateKey(bytes([user, n]) * 10) for n in range(4)]) for user in (1, 2, 3)))
        await reader.access_hint({"to": ACCOUNT})
        await assert_still_reads(provider, reader)


@known_bug("receipts are passed through unchecked")
async def test_receipt_from_after_the_fork_point_is_hidden(tmp_path):
    def on_call(_, call):
        if call["method"] == "eth_getTransactionReceipt":
            return result(call, {"blockNumber": hex(HEAD + 500), "status": "0x1"})
        return None

    async with forked(MockProvider(on_call=on_call), tmp_path) as reader:
        assert await call_before_fork(reader, "eth_getTransactionReceipt", "0x" + "cd" * 32) is None


@known_bug("proxy variables are ignored")
async def test_http_proxy_of_the_environment_is_used(tmp_path, monkeypatch):
    proxy = MockProvider()
    async with proxy.serving() as url:
        monkeypatch.setenv("http_proxy", url)
        monkeypatch.setenv("no_proxy", "")
        monkeypatch.setenv("NO_PROXY", "")
        async with forked(MockProvider(), tmp_path):
            assert proxy.calls > 0
