"""Our engine and the reference engine on unmodified py-evm build identical blocks, in every fork and at every seal."""

import random
from pathlib import Path
from typing import Any

import pytest
from eth_utils import ValidationError

from flashblocks.execution.accounts import TEST_ACCOUNTS
from flashblocks.execution.block.open_block import OpenBlock
from flashblocks.execution.errors import InvalidTransaction
from flashblocks.execution.evm.assembler import assemble
from flashblocks.execution.replay import replay_file
from flashblocks.execution.state.code import Code
from flashblocks.execution.state.world import Account
from tests.execution.fork_rules import FORKS, switch_to_fork
from tests.execution.stock_py_evm import StockBlock, build_stock
from tests.execution.trie_database import trie_nodes
from tests.support.seeds import seeds
from tests.support.transactions import sign_authorization

RECIPIENT = b"\x77" * 20
COUNTER = b"\x78" * 20


def random_transaction(chain: Any, rng: random.Random, index: int, set_code: bool) -> bytes:
    sender = rng.randrange(1, 9)
    wallet = TEST_ACCOUNTS[rng.randrange(10)]
    kind = rng.randrange(10)
    gas = rng.choice([21_000, 30_000, 60_000, 250_000])
    fields: dict[str, Any] = {"gas_limit": gas, "value": rng.choice([0, 0, 1, 10**15])}
    if kind == 0:
        data = assemble(rng.choice(["push0 push0 revert", "7 3 sstore stop", "x: @x jump", "32 push0 return"]))
        return chain.send(sender, None, data=data, **fields)  # type: ignore[no-any-return]
    if kind == 1 and set_code:
        authorizations = [
            sign_authorization(
                TEST_ACCOUNTS[rng.randrange(10)].private_key,
                rng.choice([0, 901, 902]),
                rng.choice([COUNTER, RECIPIENT, bytes(20), bytes(19) + b"\4"]),
                rng.randrange(4),
            )
            for _ in range(rng.randrange(1, 4))
        ]
        fields["gas_limit"] = 200_000
        return chain.send(sender, wallet.address, kind=4, authorization_list=authorizations, **fields)  # type: ignore
    if kind in (2, 3):
        deposit = {"mint": rng.randrange(10**16), "value": rng.randrange(2 * 10**16), "gas": gas}
        to = rng.choice([None, RECIPIENT, COUNTER, wallet.address])
        return chain.deposit(rng.randbytes(20), to, index, data=rng.randbytes(rng.randrange(40)), **deposit)  # type: ignore
    if kind == 4:
        data = b"\1" * rng.randrange(900)
        return chain.send(sender, rng.choice([COUNTER, RECIPIENT]), data=data, **fields)  # type: ignore[no-any-return]
    if kind == 5:
        entries = ((COUNTER, (0, 5)), (RECIPIENT, ()))
        return chain.send(sender, COUNTER, access_list=entries, kind=rng.choice([1, 2]), **fields)  # type: ignore
    if kind == 6:  # often invalid
        nonce = chain.nonces.get(sender, 0) + rng.choice([-1, 1])
        return chain.send(sender, RECIPIENT, nonce=max(nonce, 0), **fields)  # type: ignore[no-any-return]
    to = rng.choice([wallet.address, COUNTER, rng.randbytes(20), bytes(19) + bytes([rng.randrange(1, 11)])])
    return chain.send(sender, to, kind=rng.choice([0, 1, 2]), **fields)  # type: ignore[no-any-return]


def compare(new_chain: Any, fork: str, seed: int, count: int) -> None:
    counter = assemble("push0 sload 1 add dup1 push0 sstore dup1 push0 mstore 0xabcd 32 push0 log1 callvalue pop stop")
    chain = new_chain({COUNTER: Account(1, 0, Code.from_bytes(counter), None)})
    switch_to_fork(chain, fork)
    rng = random.Random(seed)
    attributes = chain.attributes()
    fast = OpenBlock.start(chain.spec, chain.head, chain.state, attributes)
    stock = StockBlock(chain.spec, chain.head, trie_nodes(chain.state), attributes)
    accepted = 0
    for index in range(count):
        set_code = chain.spec.isthmus_time is not None
        raw = chain.l1_deposit() if index == 0 else random_transaction(chain, rng, index, set_code)
        try:
            receipt = fast.append(raw)
        except InvalidTransaction:
            with pytest.raises(ValidationError):
                stock.append(raw)
            if raw[0] != 0x7E:
                chain.nonces.update({n: fast.state.get_nonce(TEST_ACCOUNTS[n].address) for n in range(10)})
            continue
        accepted += 1
        assert receipt.consensus_rlp() == stock.append(raw).encode()
        if index % 10 == 0:
            assert fast.assemble().header == stock.seal()
    assert accepted > count // 3
    assert fast.assemble().header == stock.seal()


@pytest.mark.extended
@pytest.mark.parametrize("fork", list(FORKS))
@pytest.mark.parametrize("seed", range(1))
def test_blocks_match_stock_py_evm(new_chain: Any, fork: str, seed: int) -> None:
    compare(new_chain, fork, seed, 60)


@pytest.mark.release
@pytest.mark.timeout(1200)
@pytest.mark.parametrize("fork", list(FORKS))
def test_blocks_match_stock_py_evm_long(new_chain: Any, fork: str) -> None:
    for seed in seeds(100, 30):
        compare(new_chain, fork, seed, 150)


def test_a_real_block_on_the_stock_engine(block_vectors: list[Path]) -> None:
    assert replay_file(block_vectors[0], 10, build=build_stock).hash_match
