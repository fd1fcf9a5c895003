"""Prepare a fork of a live chain: pin a block, fetch the state that every block needs, and build the genesis."""

from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any, Final

import msgspec

from flashblocks.actors.fork.endpoints import EndpointPool, ForkFetchError, Observer
from flashblocks.actors.fork.reader import ForkFile, ForkReader
from flashblocks.actors.fork.store import PACE_FILE, block_directory, cached_blocks, save_block
from flashblocks.actors.fork.transport import HttpTransport
from flashblocks.execution.accounts import TEST_ACCOUNTS
from flashblocks.execution.block.genesis import load_genesis
from flashblocks.execution.state.block_state import HISTORY_ADDRESS
from flashblocks.execution.state.fork_import import FetchedState
from flashblocks.execution.state.fork_markers import FORK_ADDRESS
from flashblocks.fork.dry_run import dry_run
from flashblocks.fork.genesis import (
    FORK_CHAIN_IDS,
    HARD_FORKS_SLOT,
    fork_genesis,
    initial_keys,
    system_transactions,
    usable_accounts,
    with_stored_hard_forks,
)
from flashblocks.fork.pinned_block import CannotFork, PinnedBlock, parse_pinned_block
from flashblocks.fork.queries import FirstQuery
from flashblocks.fork.requests import RpcRequest, StateKey
from flashblocks.fork.state_cache import AccessRecorder
from flashblocks.wire.hexadecimal import WireError, data, quantity, to_int
from flashblocks.wire.urls import redact_secrets

DISCOVERY_ROUNDS_MAX: Final = 32


class ForkOptions(msgspec.Struct, frozen=True, kw_only=True):
    """The options for forking a live chain.

    Attributes:
        block: A number, a hash, a tag, or empty for the latest block.
        chain_id: The fork's id, or None for one that differs from the live chain's.
        single_flashblock: Whether the fork has a block every 200 ms, or None to do as the live chain does.
        needs_secret_keys: Whether anvil's accounts must have no ether, even if they have some on the live chain.
        directory: The root of the cache for fetched state.
    """

    urls: tuple[str, ...]
    block: str = ""
    chain_id: int | None = None
    calls_per_s: float = 0.0
    offline: bool = False
    single_flashblock: bool | None = None
    needs_secret_keys: bool = False
    directory: Path


class PreparedFork(msgspec.Struct, frozen=True, kw_only=True):
    """A fork that is ready to start. `usable_accounts` are those of anvil's test accounts that it funds."""

    genesis: dict[str, Any]
    file: ForkFile
    block: PinnedBlock
    usable_accounts: tuple[bytes, ...]
    single_flashblock: bool
    requests: int
    """The number of HTTP round trips that the preparation took."""


async def prepare_fork(
    options: ForkOptions,
    now: int,
    fresh: Sequence[bytes] = (),
    *,
    transport: HttpTransport | None = None,
    observer: Observer | None = None,
) -> PreparedFork:
    """Pin a block and build a genesis on top of it with the timestamp `now`. Raises ForkFetchError or CannotFork.

    Each of anvil's ten accounts gets 10,000 ether, unless it has code or the options need secret keys. If any is left
    out, the `fresh` accounts are funded.
    """
    if options.offline:
        block, requests = _find_cached_block(options), 0
    else:
        block, requests = await _fetch_pinned_block(options, transport, observer)
    directory = block_directory(options.directory, block) if options.offline else save_block(options.directory, block)
    file = ForkFile(
        chain_id=block.chain_id,
        number=block.number,
        hash=block.hash,
        directory=str(directory),
        urls=() if options.offline else options.urls,
        calls_per_s=options.calls_per_s,
        pace_path=str(options.directory / PACE_FILE),
    )
    reader = ForkReader(file, transport, observer)
    try:
        if block.chain_id in FORK_CHAIN_IDS:  # the live chain may be a fork, whose id says nothing of its rules
            keys = [StateKey(FORK_ADDRESS, HARD_FORKS_SLOT)]
            if not (options.offline and reader.load_from_disk(keys)):
                await reader.read(keys)
                block = with_stored_hard_forks(block, reader.cache.slot(FORK_ADDRESS, HARD_FORKS_SLOT))
        # A cache that only ever served 2 s blocks may lack the contract that holds the milliseconds.
        has_millis = block.single_flashblock and not (
            options.offline and reader.load_from_disk(initial_keys(single_flashblock=True))
        )
        single_flashblock = has_millis if options.single_flashblock is None else options.single_flashblock
        keys = initial_keys(single_flashblock=single_flashblock or has_millis)
        parts = await _fetch_initial_state(reader, keys, block, now, single_flashblock)
        usable = () if options.needs_secret_keys else usable_accounts(parts)
        emptied = [each.address for each in TEST_ACCOUNTS if options.needs_secret_keys]
        funded = usable if len(usable) == len(TEST_ACCOUNTS) else (*usable, *fresh)
        genesis = fork_genesis(
            block,
            parts,
            now,
            chain_id=options.chain_id,
            funded=funded,
            emptied=emptied,
            single_flashblock=single_flashblock,
        )
        return PreparedFork(
            genesis=genesis,
            file=file,
            block=block,
            usable_accounts=usable,
            single_flashblock=single_flashblock,
            requests=requests + reader.requests,
        )
    finally:
        await reader.close()


async def _fetch_initial_state(
    reader: ForkReader, keys: Sequence[StateKey], block: PinnedBlock, now: int, single_flashblock: bool
) -> FetchedState:
    """Fetch all state that a block without user transactions touches."""
    used = dict.fromkeys(keys)
    await reader.read(used)
    history_contract = reader.cache.account(HISTORY_ADDRESS)
    history = [] if history_contract is not None and history_contract.code.raw else await reader.read_ancestors()
    for _ in range(DISCOVERY_ROUNDS_MAX):
        await reader.read(used)
        parts = reader.cache.parts([*used, *history])
        spec, first, state = load_genesis(fork_genesis(block, parts, now, single_flashblock=single_flashblock))
        recorder = AccessRecorder(reader.cache)
        dry_run(spec, first.header, state, system_transactions(block, single_flashblock=single_flashblock), recorder)
        used |= recorder.used
        if not recorder.missing:
            return reader.cache.parts([*used, *history])
    raise CannotFork(
        f"block {block.number}: its system transactions still need more state after {DISCOVERY_ROUNDS_MAX} "
        "rounds of fetching"
    )


async def _fetch_pinned_block(
    options: ForkOptions, transport: HttpTransport | None, observer: Observer | None
) -> tuple[PinnedBlock, int]:
    wanted = options.block
    name = quantity(int(wanted)) if wanted.isdecimal() else wanted or "latest"
    method = "eth_getBlockByHash" if len(name) == 66 else "eth_getBlockByNumber"
    calls = [RpcRequest("eth_chainId", []), RpcRequest(method, [name, True]), RpcRequest("eth_blockNumber", [])]
    query = FirstQuery(calls, _parse_first_result)
    endpoints = EndpointPool(options.urls, options.directory / PACE_FILE, options.calls_per_s, transport, observer)
    try:
        await endpoints.run(query, f"block {wanted}" if wanted else "the latest block")
    finally:
        await endpoints.close()
    chain_id, block, newest = query.results
    if block is None:
        raise CannotFork(f"chain {chain_id} has no block {wanted or name}: its latest block is {newest}")
    try:
        return parse_pinned_block(chain_id, block), endpoints.requests
    except WireError as error:
        raise CannotFork(redact_secrets(f"block {wanted or name}: {error}", options.urls)) from None


def _parse_first_result(request: RpcRequest, result: Any) -> Any:
    if request.params and isinstance(result, dict):
        return result
    if not request.params:
        with suppress(WireError):
            return to_int(result)
    raise WireError(f"the result of {request.method} is {'null' if result is None else 'malformed'}")


def _find_cached_block(options: ForkOptions) -> PinnedBlock:
    """Return the requested block from the disk cache, or else the most recently forked one."""
    for block in reversed(cached_blocks(options.directory)):
        if options.block in ("", "safe", "finalized", str(block.number), data(block.hash)):
            return block
    named = f"block {options.block}" if options.block else "forked block"
    raise ForkFetchError(f"no {named} is cached in {options.directory}: fork it once with --fork URL")
