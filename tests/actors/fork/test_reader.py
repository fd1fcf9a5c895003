"""The reader uses optional methods to save round trips where an endpoint has them, and works without them."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import pytest

from flashblocks.actors.fork.reader import ForkFile, ForkReader
from flashblocks.execution.accounts import TEST_ACCOUNTS
from flashblocks.execution.primitives.keccak import hashed_slot
from flashblocks.execution.state.code import Code
from flashblocks.execution.state.trie import update
from flashblocks.execution.state.world import Account
from flashblocks.fork.requests import StateKey
from flashblocks.wire.hexadecimal import data, quantity
from tests.execution.conftest import Chain
from tests.fork.fake_endpoint import FakeEndpoint

STORE = b"\x7a" * 20
SLOTS = range(1, 13)
KEYS = [StateKey(STORE), *(StateKey(STORE, slot) for slot in SLOTS)]
MESSAGE = {"from": data(TEST_ACCOUNTS[0].address), "to": data(STORE)}


class FullFeaturedEndpoint(FakeEndpoint):
    """An endpoint that supports all optional methods."""

    def eth_createAccessList(self, _: Any, __: Any) -> Any:
        slots = [data(slot.to_bytes(32, "big")) for slot in SLOTS]
        return {"accessList": [{"address": data(STORE), "storageKeys": slots}], "gasUsed": "0x5208"}

    def debug_traceCall(self, _: Any, __: Any, options: Any) -> Any:
        assert options == {"tracer": "prestateTracer"}
        slots = {data(slot.to_bytes(32, "big")): self.eth_getStorageAt(data(STORE), hex(slot), None) for slot in SLOTS}
        return {data(STORE): {"balance": "0x1", "nonce": 1, "code": "0x00", "storage": slots}}

    def eth_getProof(self, address: str, slots: list[str], _: Any) -> Any:
        values = [
            {"key": slot, "value": quantity(int(self.eth_getStorageAt(address, slot, None), 16))} for slot in slots
        ]
        return {
            "balance": self.eth_getBalance(address, None),
            "nonce": self.eth_getTransactionCount(address, None),
            "storageProof": values,
        }


@asynccontextmanager
async def endpoint_and_reader(
    directory: Path, kind: type[FakeEndpoint] = FullFeaturedEndpoint
) -> AsyncIterator[tuple[FakeEndpoint, ForkReader]]:
    slots = {hashed_slot(slot): slot * 7 for slot in SLOTS}
    chain = Chain.new(
        {STORE: Account(1, 5, Code.from_bytes(b"\x00"), update(None, slots))}, jovian_time=0, karst_time=0
    )
    async with kind(chain.spec.chain_id, chain.head, chain.state, None) as live:
        head = chain.head
        file = ForkFile(chain_id=1, number=head.number, hash=head.hash, directory=str(directory), urls=(live.url,))
        reader = ForkReader(file)
        try:
            yield live, reader
        finally:
            await reader.close()


@pytest.mark.parametrize("lacking", [(), ("eth_createAccessList",)])
async def test_access_hint_uses_the_first_supported_method(lacking: tuple[str, ...], tmp_path: Path) -> None:
    async with endpoint_and_reader(tmp_path) as (live, reader):
        live.error_for = lambda method: (-32601, "method not found") if method in lacking else None
        assert set(await reader.access_hint(MESSAGE)) == set(KEYS)
        requests_before = live.requests
        assert set(await reader.access_hint(MESSAGE)) == set(KEYS)
        assert live.requests == requests_before + 1, "an unsupported method is not requested again"


async def test_insufficient_funds_does_not_disable_the_hint_method(tmp_path: Path) -> None:
    async with endpoint_and_reader(tmp_path) as (live, reader):
        live.error_for = lambda _: (-32000, "insufficient funds for gas * price + value")
        assert await reader.access_hint(MESSAGE) == []
        live.error_for = lambda _: None
        assert set(await reader.access_hint(MESSAGE)) == set(KEYS)
        assert "debug_traceCall" not in live.called_methods


async def test_access_hint_is_empty_without_supported_methods(tmp_path: Path) -> None:
    async with endpoint_and_reader(tmp_path, FakeEndpoint) as (live, reader):
        assert await reader.access_hint(MESSAGE) == []
        assert await reader.access_hint(MESSAGE) == []
        assert live.requests == 2


@pytest.mark.parametrize(("kind", "requests_max"), [(FullFeaturedEndpoint, 7), (FakeEndpoint, 22)])
async def test_uses_proofs_when_batches_are_unsupported(
    kind: type[FakeEndpoint], requests_max: int, tmp_path: Path
) -> None:
    async with endpoint_and_reader(tmp_path, kind) as (live, reader):
        live.batch_max = 0
        await reader.read(KEYS)
        parts = reader.cache
        assert all(key in parts for key in KEYS)
        found = reader._store.find(KEYS)
        assert (found.accounts[STORE].nonce, found.accounts[STORE].balance) == (1, b"\x05")
        assert found.slots[STORE] == {slot.to_bytes(32, "big"): bytes([slot * 7]) for slot in SLOTS}
        assert live.requests <= requests_max
