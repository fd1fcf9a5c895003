"""Forking from an endpoint that has the limits and errors of public providers, on the virtual clock."""

import asyncio
import os
import random
import stat
from base64 import b64encode
from itertools import count

import pytest

from flashblocks.actors.fork.bootstrap import ForkOptions, prepare_fork
from flashblocks.actors.fork.endpoints import ForkFetchError, Observer
from flashblocks.actors.fork.reader import ForkFile, ForkReader
from flashblocks.actors.links.jsonrpc.abandoned_reads import REQUEST, ReadCanceller, RequestState
from flashblocks.execution.block.base_time import MILLIS_PART_SLOT
from flashblocks.execution.block.genesis import load_genesis
from flashblocks.fork.endpoint import AVOID_S, RELEARN_S
from flashblocks.fork.failures import Failure, FailureKind
from flashblocks.fork.pacing import RETRY_AFTER_S_MAX
from flashblocks.fork.pinned_block import CannotFork
from flashblocks.fork.requests import StateKey
from flashblocks.wire.base_time import BASE_TIME_PREDEPLOY, SET_MILLIS_PART_SELECTOR
from flashblocks.wire.hexadecimal import data
from flashblocks.wire.jsonrpc import RpcError
from tests.actors.fork.mock_provider import (
    CALL_ERRORS,
    HEAD,
    HEAD_BLOCK,
    REQUEST_ERRORS,
    STATE_ERRORS,
    FixedWindow,
    MockProvider,
    SlidingWindow,
    TokenBucket,
    batches_of,
    error,
    first_of,
    now,
    rejecting_calls,
    rejecting_requests,
    result,
)
from tests.support.virtual_clock import on_virtual_clock

URL = "https://alice:pass%2Fword@rpc.example/v2/path-key-123?apikey=query-key-456"
SECRETS = ("pass/word", "pass%2Fword", "path-key-123", "query-key-456", b64encode(b"alice:pass/word").decode())
CONTRACT = b"\x77" * 20
OLD_BLOCK = "0x10"
NOW = 1_800_000_000
ONE_WAY_S = 0.025
START_CALLS = 132


class Recorder(Observer):
    def __init__(self):
        self.progress = []
        self.waits = []

    def on_progress(self, what, done, total, calls_per_s):
        self.progress.append((done, total, calls_per_s))

    def on_wait(self, reason, wait_s):
        self.waits.append((reason, wait_s))


def provider_with(**behaviour):
    return MockProvider(latency_s=lambda: ONE_WAY_S, **behaviour)


async def start(provider, directory, observer=None, **options):
    wanted = ForkOptions(urls=(URL,), directory=directory, **options)
    return await prepare_fork(wanted, NOW, transport=provider, observer=observer or Recorder())


@pytest.fixture
def open_reader(tmp_path):
    """Opens readers as the processes of one cluster do."""
    readers = []

    def create(provider, urls=(URL,), observer=None, **fields):
        file = ForkFile(chain_id=10, number=HEAD, hash=b"\xab" * 32, directory=str(tmp_path), urls=urls, **fields)
        readers.append(ForkReader(file, provider, observer or Recorder()))
        return readers[-1]

    yield create
    for reader in readers:
        asyncio.run(reader.close())


async def read_slots(reader, slots):
    """Read slots, check their values, and return the seconds that it took."""
    started_at = now()
    await reader.read(StateKey(CONTRACT, slot) for slot in slots)
    assert [reader.cache.slot(CONTRACT, slot) for slot in slots] == list(slots)
    return now() - started_at


def limited(window, whole, *limit):
    """Return the behaviour of a provider that rejects whole requests or single calls over the limit."""
    return {"on_request": rejecting_requests(window(*limit))} if whole else {"on_call": rejecting_calls(window(*limit))}


# Limits


@pytest.mark.parametrize(
    ("window", "whole", "calls_per_s", "batch"),
    [
        (FixedWindow, False, 25, 10),
        (SlidingWindow, True, 25, 100),
        (TokenBucket, False, 15, 3),
        *(
            pytest.param(
                window,
                whole,
                calls_per_s,
                batch,
                marks=pytest.mark.release,
                id=f"all-{window.__name__}-{whole}-{calls_per_s}-{batch}",
            )
            for window in (FixedWindow, SlidingWindow, TokenBucket)
            for whole in (False, True)
            for calls_per_s in (15, 25, 50)
            for batch in (100, 10, 3, 1)
        ),
    ],
)
@on_virtual_clock
async def test_start_takes_little_longer_than_the_limit_allows(window, whole, calls_per_s, batch, tmp_path):
    provider = provider_with(**limited(window, whole, calls_per_s))
    provider.on_request = first_of(batches_of(batch), provider.on_request)
    observer = Recorder()
    started_at = now()
    await start(provider, tmp_path, observer)
    assert now() - started_at <= 1.5 * START_CALLS / min(calls_per_s, 25)
    assert len({done for done, _, limit in observer.progress if limit}) > 5


@pytest.mark.parametrize("whole", [False, True])
@pytest.mark.parametrize("burst", [5, 10])
@on_virtual_clock
async def test_start_keeps_pace_with_a_limit_on_bursts(burst, whole, tmp_path):
    started_at = now()
    await start(provider_with(**limited(TokenBucket, whole, burst, burst / 25)), tmp_path)
    assert now() - started_at <= 1.5 * START_CALLS / 25


@on_virtual_clock
async def test_distant_endpoint_is_read_near_its_limit(open_reader):
    provider = MockProvider(on_call=rejecting_calls(SlidingWindow(25)), latency_s=lambda: 0.2)
    assert await read_slots(open_reader(provider), range(200)) < 1.2 * 200 / 25


@on_virtual_clock
async def test_start_without_limits_takes_few_round_trips(tmp_path):
    provider = provider_with()
    assert (await start(provider, tmp_path)).requests == 3
    assert provider.calls == START_CALLS


@pytest.mark.parametrize(
    ("window", "whole"),
    [
        (FixedWindow, False),
        pytest.param(SlidingWindow, True, marks=pytest.mark.release),
        pytest.param(TokenBucket, False, marks=pytest.mark.release),
    ],
)
@on_virtual_clock
async def test_read_outlasts_a_limit_per_minute(window, whole, open_reader):
    provider = provider_with(**limited(window, whole, 300, 60))
    assert await read_slots(open_reader(provider), range(400)) < 80
    assert provider.calls < 3 * 400


@pytest.mark.parametrize("calls_per_s", [0.5, 10])
@on_virtual_clock
async def test_cap_holds_for_all_processes_in_every_second(calls_per_s, open_reader):
    delays = random.Random(1)
    provider = MockProvider(latency_s=lambda: delays.uniform(0, 0.2))
    readers = [open_reader(provider, calls_per_s=calls_per_s) for _ in range(3)]
    size = int(4 * calls_per_s)
    await asyncio.gather(
        *(read_slots(reader, range(n * size, (n + 1) * size)) for n, reader in enumerate(readers)),
        *(reader.forward_request("eth_chainId", []) for reader in readers),
    )
    assert provider.busiest_second() == max(1, calls_per_s)
    assert provider.arrivals[-1] - provider.arrivals[0] >= (provider.calls - max(1, calls_per_s)) / calls_per_s


@on_virtual_clock
async def test_cap_covers_the_start_and_what_follows(tmp_path):
    provider = provider_with(on_request=batches_of(10))
    reader = ForkReader((await start(provider, tmp_path, calls_per_s=20)).file, provider)
    await read_slots(reader, range(30))
    await reader.close()
    assert provider.busiest_second() == 20


@on_virtual_clock
async def test_several_processes_converge_on_the_limit(open_reader):
    provider = provider_with(on_call=rejecting_calls(FixedWindow(25)))
    readers = [open_reader(provider) for _ in range(4)]
    await read_slots(readers[0], range(1_000, 1_030))
    calls = provider.calls
    seconds = await asyncio.gather(*(read_slots(one, range(n * 100, n * 100 + 100)) for n, one in enumerate(readers)))
    assert max(seconds) < 1.25 * 400 / 25
    assert provider.calls - calls < 1.1 * 400


@pytest.mark.parametrize("same_process", [True, False])
@on_virtual_clock
async def test_small_read_does_not_wait_for_a_large_one(same_process, open_reader):
    provider = provider_with(on_call=rejecting_calls(SlidingWindow(25)))
    busy = open_reader(provider)
    large = asyncio.ensure_future(read_slots(busy, range(200)))
    await asyncio.sleep(2.5)
    assert await read_slots(busy if same_process else open_reader(provider), [1_000, 1_001]) < 1.5
    await large


@on_virtual_clock
async def test_rate_recovers_when_the_limit_is_lifted(open_reader):
    provider = provider_with(on_call=rejecting_calls(FixedWindow(5)))
    reader = open_reader(provider)
    await read_slots(reader, range(30))
    assert reader.is_rate_limited
    provider.on_call = lambda _: None
    assert await read_slots(reader, range(100, 600)) < 6


@on_virtual_clock
async def test_retry_after_is_obeyed_up_to_a_cap_and_shown(open_reader):
    responses = [(429, b"slow down", 3600.0), (429, b"slow down", 3.0)]
    observer = Recorder()
    reader = open_reader(provider_with(on_request=lambda _: responses and responses.pop()), observer=observer)
    assert await read_slots(reader, [1]) == pytest.approx(3 + RETRY_AFTER_S_MAX, abs=0.5)
    assert [round(wait_s) for _, wait_s in observer.waits] == [3, RETRY_AFTER_S_MAX]
    assert "HTTP 429 slow down; Retry-After: 3600 s" in observer.waits[1][0]


@on_virtual_clock
async def test_concurrent_oversized_batches_shrink_the_batch_size_once(open_reader):
    reader = open_reader(provider_with(on_request=batches_of(10)))
    await asyncio.gather(*(read_slots(reader, range(n * 20, n * 20 + 20)) for n in range(3)))
    requests = reader.requests
    await read_slots(reader, range(100, 130))
    assert reader.requests == requests + 3


# Errors


@pytest.mark.parametrize("name", [*CALL_ERRORS, *STATE_ERRORS])
@on_virtual_clock
async def test_only_the_failed_call_is_repeated(name, open_reader):
    calls = count()
    provider = provider_with(on_call=lambda call: next(calls) == 7 and (CALL_ERRORS | STATE_ERRORS)[name](call))
    assert await read_slots(open_reader(provider), range(20)) < 1
    assert provider.calls == 21


@pytest.mark.parametrize("name", REQUEST_ERRORS)
@on_virtual_clock
async def test_start_outlasts_an_outage(name, tmp_path):
    until = now() + 15
    provider = provider_with(on_request=lambda _: now() < until and REQUEST_ERRORS[name])
    assert (await start(provider, tmp_path)).block.number == HEAD


@pytest.mark.parametrize(
    ("response", "seconds_max", "words"),
    [
        ((403, error({}, -32602, "Archive requests require a personal token")), 15, "personal token.*archive endpoint"),
        ((401, b"bad key"), 15, "check the API key.*HTTP 401 bad key"),
        ((402, b"pay"), 15, "plan.*HTTP 402 pay"),
        ((308, b""), 15, "check the URL.*HTTP 308"),
        ((503, b"<b>maintenance</b>"), 40, "HTTP 503 maintenance"),
        ((429, error({}, -32005, "daily request count exceeded")), 100, "daily request count.*--fork-rate"),
    ],
)
@on_virtual_clock
async def test_lasting_failure_is_quoted_and_is_not_final(response, seconds_max, words, open_reader):
    provider = provider_with(on_request=lambda _: response)
    reader = open_reader(provider)
    started_at = now()
    with pytest.raises(ForkFetchError, match=words):
        await read_slots(reader, [1])
    assert now() - started_at < seconds_max
    assert provider.calls < 30
    provider.on_request = lambda _: None
    assert await read_slots(reader, [1]) < 6


@on_virtual_clock
async def test_failed_read_keeps_what_was_answered_and_waiting_reads_do_not_queue(open_reader):
    bad = data((5).to_bytes(32, "big"))
    reader = open_reader(provider_with(on_call=lambda call: bad in call["params"] and result(call, None)))
    started_at = now()
    errors = await asyncio.gather(*(read_slots(reader, range(10)) for _ in range(10)), return_exceptions=True)
    assert all(isinstance(one, ForkFetchError) and "eth_getStorageAt is null" in str(one) for one in errors)
    assert now() - started_at < 80
    assert open_reader(None).load_from_disk(StateKey(CONTRACT, n) for n in range(10)) == [StateKey(CONTRACT, 5)]


@on_virtual_clock
async def test_cancelled_read_hands_its_keys_to_the_next(open_reader):
    reader = open_reader(provider_with(), calls_per_s=10)
    first, second = (asyncio.ensure_future(read_slots(reader, range(30))) for _ in range(2))
    await asyncio.sleep(0.5)
    first.cancel()
    assert await second < 3


@on_virtual_clock
async def test_abandoned_read_keeps_what_is_in_flight_and_requests_no_more(open_reader):
    reader = open_reader(MockProvider(latency_s=lambda: 1.0), calls_per_s=10)
    keys = [StateKey(CONTRACT, slot) for slot in range(300)]
    leaves_at = now() + 0.5
    REQUEST.set(RequestState(lambda: now() > leaves_at))
    with pytest.raises(RpcError, match="disconnected"):
        await ReadCanceller().run("eth_call", lambda: reader.read(keys))
    await asyncio.sleep(10)
    assert 0 < sum(key in reader.cache for key in keys) <= 20


@on_virtual_clock
async def test_wrong_url_or_block_is_reported_quickly(tmp_path):
    started_at = now()
    with pytest.raises(ForkFetchError, match="cannot connect"):
        await start(provider_with(on_request=lambda _: Failure(FailureKind.UNREACHABLE, "refused")), tmp_path)
    with pytest.raises(CannotFork, match=f"no block 99999999: its latest block is {HEAD}"):
        await start(
            provider_with(on_call=lambda call: call["params"] and result(call, None)), tmp_path, block="99999999"
        )
    assert now() - started_at < 3


class TwoProviders:
    def __init__(self, first, second):
        self.by_url = {"http://first": first, "http://second": second}

    async def post(self, url, raw):
        return await self.by_url[url].post(url, raw)

    async def close(self):
        """Do nothing: there are no connections."""


@on_virtual_clock
async def test_failed_endpoint_is_avoided_and_then_probed_again(open_reader):
    first = provider_with(on_call=STATE_ERRORS["pruned node"])
    both = TwoProviders(first, provider_with())
    reader = open_reader(both, tuple(both.by_url))
    assert await reader.forward_request("eth_getBalance", [data(CONTRACT), OLD_BLOCK]) == "0x0"
    await read_slots(reader, [1])
    await read_slots(reader, [2])
    assert first.calls == 2
    first.on_call = lambda _: None
    await asyncio.sleep(AVOID_S)
    await read_slots(reader, [3])
    assert first.calls == 3


@on_virtual_clock
async def test_batch_size_is_probed_again(open_reader):
    provider = provider_with(on_request=batches_of(3))
    reader = open_reader(provider)
    await read_slots(reader, range(10))
    provider.on_request = lambda _: None
    await asyncio.sleep(RELEARN_S)
    requests = reader.requests
    await read_slots(reader, range(10, 60))
    assert reader.requests == requests + 1


@on_virtual_clock
async def test_key_is_removed_from_errors_and_absent_from_the_cache(open_reader, tmp_path):
    echo = f"bad request to {URL} with " + " ".join(SECRETS)
    observer = Recorder()
    provider = provider_with(on_call=lambda call: error(call, -32000, echo, data={"url": [echo]}))
    reader = open_reader(provider, observer=observer)
    with pytest.raises(RpcError) as answer:
        await reader.forward_request("eth_call", [])
    texts = [str(answer.value.to_json())]
    for response in (None, (500, echo.encode()), (200, {"id": 0, "result": echo})):
        provider.on_request = lambda _, response=response: response
        with pytest.raises(ForkFetchError, match=r"https://rpc\.example") as raised:
            await read_slots(reader, [1])
        texts.append(str(raised.value))
    texts += [str(observer.waits), *(str(path.read_bytes()) for path in tmp_path.iterdir())]
    assert not [secret for secret in SECRETS if secret in " ".join(texts)]


# Users' calls


@pytest.mark.parametrize(
    ("method", "status", "code", "message", "details"),
    [
        ("eth_getBalance", 200, -32603, "state at block #17 is pruned", None),
        ("eth_getBalance", 403, -32602, "Archive requests require a personal token", None),
        ("eth_call", 200, 3, "execution reverted: UNAUTHORIZED", "0x12345678"),
        ("eth_call", 200, -32000, "execution reverted: rate limit exceeded, try again", None),
        ("eth_call", 200, -32000, "execution aborted (timeout = 5s)", None),
        ("eth_call", 200, -32602, "invalid argument 0: hex string has length 3", None),
        ("eth_getLogs", 200, -32005, "query returned more than 10000 results", {"from": "0x10", "to": "0x20"}),
        ("eth_getLogs", 200, -32005, "limit exceeded", None),
        ("eth_getLogs", 413, -32614, "eth_getLogs is limited to a 10,000 range", None),
        ("eth_getLogs", 400, -32602, "Log response size exceeded.", None),
        ("trace_block", 403, -32601, "rpc method is not whitelisted", None),
    ],
)
@on_virtual_clock
async def test_error_of_a_users_call_returns_at_once_and_delays_nobody(
    method, status, code, message, details, open_reader
):
    provider = provider_with(
        on_request=lambda body: OLD_BLOCK in str(body) and (status, error(body, code, message, data=details))
    )
    reader = open_reader(provider)
    with pytest.raises(RpcError) as raised:
        await reader.forward_request(method, [OLD_BLOCK])
    assert (raised.value.code, raised.value.message, raised.value.data) == (code, message, details)
    assert provider.calls == 1
    assert await read_slots(reader, range(50)) == pytest.approx(2 * ONE_WAY_S)


@on_virtual_clock
async def test_slow_and_failing_calls_of_users_delay_no_read(open_reader):
    class Slow(MockProvider):
        async def answer(self, call):
            if call["method"] != "eth_getLogs":
                return await super().answer(call)
            await asyncio.sleep(3)
            return CALL_ERRORS["timeout"](call)

    reader = open_reader(Slow())
    calls = asyncio.gather(*(reader.forward_request("eth_getLogs", []) for _ in range(10)), return_exceptions=True)
    for slot in range(10):
        await asyncio.sleep(1)
        assert await read_slots(reader, [slot]) == 0
    assert all(isinstance(one, ForkFetchError) and "free tier" in str(one) for one in await calls)


@on_virtual_clock
async def test_method_that_is_always_rate_limited_delays_no_read(open_reader):
    reader = open_reader(provider_with(on_request=lambda body: "trace_block" in str(body) and (429, b"")))
    call = asyncio.ensure_future(reader.forward_request("trace_block", [OLD_BLOCK]))
    for slot in range(10):
        await asyncio.sleep(2)
        assert await read_slots(reader, [slot]) == pytest.approx(2 * ONE_WAY_S)
    with pytest.raises(ForkFetchError, match="HTTP 429"):
        await call


@on_virtual_clock
async def test_burst_of_users_calls_is_served_at_the_limit(open_reader):
    reader = open_reader(provider_with(on_call=rejecting_calls(FixedWindow(25))))
    started_at = now()
    assert await asyncio.gather(*(reader.forward_request("eth_chainId", []) for _ in range(100))) == ["0xa"] * 100
    assert now() - started_at < 1.5 * 100 / 25


@pytest.mark.parametrize(
    ("method", "response"),
    [
        ("eth_createAccessList", (403, error({}, -32601, "rpc method is not whitelisted"))),
        ("eth_getProof", (400, error({}, -32602, "distance to target block exceeds maximum proof window"))),
    ],
)
@on_virtual_clock
async def test_optional_method_may_be_rejected_by_status(method, response, open_reader):
    reader = open_reader(
        provider_with(on_request=first_of(batches_of(1), lambda body: body["method"] == method and response))
    )
    assert await reader.access_hint({"to": data(CONTRACT)}) == []
    assert await read_slots(reader, range(10)) < 1


# Kinds of endpoints and chains


@pytest.mark.parametrize(
    "respond",
    [
        lambda call: error(call, -32602, "invalid parameters"),
        lambda call: error(call, -32603, "Internal error"),
        lambda call: error(call, -32000, "missing trie node"),
        lambda call: result(call, None),
    ],
)
@on_virtual_clock
async def test_state_is_read_by_number_only_from_the_pinned_block(respond, open_reader):
    provider = provider_with(on_call=lambda call: "blockHash" in str(call) and respond(call))
    reader = open_reader(provider)
    assert await read_slots(reader, range(5)) < 2
    assert await read_slots(reader, range(5, 10)) == pytest.approx(4 * ONE_WAY_S)
    reorged = {**HEAD_BLOCK, "hash": "0x" + "cd" * 32}
    provider.on_call = first_of(provider.on_call, lambda call: "Block" in call["method"] and result(call, reorged))
    with pytest.raises(ForkFetchError, match=r"a different block|missing trie node"):
        await read_slots(reader, [10])


@pytest.mark.parametrize(("wanted", "expected"), [(None, True), (False, False)])
@on_virtual_clock
async def test_fork_has_200ms_blocks_like_the_live_chain_unless_told_otherwise(wanted, expected, tmp_path):
    set_time = {"to": data(BASE_TIME_PREDEPLOY), "input": data(SET_MILLIS_PART_SELECTOR + bytes(32))}
    block = {**HEAD_BLOCK, "transactions": [*HEAD_BLOCK["transactions"], set_time]}

    def on_call(call):
        if call["method"] == "eth_getCode" and call["params"][0] == data(BASE_TIME_PREDEPLOY):
            return result(call, "0x60005450")
        if call["method"] == "eth_getStorageAt" and call["params"][0] == data(BASE_TIME_PREDEPLOY):
            return result(call, hex(400))
        return "Block" in call["method"] and result(call, block)

    for offline in (False, True):
        forked = await start(provider_with(on_call=on_call), tmp_path, single_flashblock=wanted, offline=offline)
        assert forked.single_flashblock == ("base" in forked.genesis["config"]) == expected
        assert load_genesis(forked.genesis)[2].storage(BASE_TIME_PREDEPLOY, MILLIS_PART_SLOT) == 0


@on_virtual_clock
async def test_cache_directories_are_not_group_writable(tmp_path):
    umask = os.umask(0o002)
    try:
        await start(provider_with(), tmp_path / "flashblocks" / "forks")
    finally:
        os.umask(umask)
    directories = [path for path in tmp_path.rglob("*") if path.is_dir()]
    assert [path.stat().st_mode & stat.S_IWGRP for path in directories] == [0] * 4
