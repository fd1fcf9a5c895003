"""The transaction pool: rejections with geth's messages, ordering and limits."""

import random
from functools import lru_cache

import msgspec
import pytest
from eth_account import Account as Wallet
from hypothesis import given, settings
from hypothesis import strategies as st

from flashblocks.execution.block.fees import L1Parameters
from flashblocks.execution.block.preinstalls import DEPLOYMENT_PROXY_CODE
from flashblocks.execution.chain_spec import ISTHMUS, ChainSpec
from flashblocks.execution.errors import InvalidTransaction
from flashblocks.execution.pool.best_transactions import BestTransactions, effective_tip
from flashblocks.execution.pool.pool import SWEEP_INTERVAL_HEADS, PoolLimits, TransactionPool
from flashblocks.execution.pool.validation import PoolHead, decode_for_pool
from flashblocks.execution.primitives import transaction
from flashblocks.execution.primitives.header import Header
from flashblocks.execution.primitives.keccak import hashed_address
from flashblocks.execution.primitives.rlp import encode, minimal_bytes
from flashblocks.execution.primitives.signing import sign_transaction
from flashblocks.execution.primitives.transaction import SET_CODE_TYPE, Transaction, decode_transaction, encode_deposit
from flashblocks.execution.state.code import NO_CODE, Code
from flashblocks.execution.state.world import Account, WorldState
from tests.support.transactions import sign_authorization

GWEI = 10**9
ETHER = 10**18
SPEC = ChainSpec(chain_id=901)
KEYS = [bytes([number]) * 32 for number in range(1, 9)]
FREE_L1 = L1Parameters(0, 0, 0, 0, 0, 0, 0)
HEADER = Header(
    parent_hash=bytes(32),
    fee_recipient=bytes(20),
    state_root=bytes(32),
    number=7,
    gas_limit=30_000_000,
    timestamp=1_000,
    base_fee_per_gas=GWEI,
    extra_data=b"\0" + (250).to_bytes(4, "big") + (6).to_bytes(4, "big"),
)


@lru_cache(maxsize=10_000)
def signed(key: int = 0, nonce: int = 0, tip: int = GWEI, cap: int = 100 * GWEI, **fields: object) -> Transaction:
    tx_fields = {"chainId": 901, "nonce": nonce, "maxPriorityFeePerGas": tip, "maxFeePerGas": cap, "gas": 21_000}
    tx_fields |= {"to": "0x" + "11" * 20, "value": 1, "data": b""} | fields
    return decode_for_pool(bytes(Wallet.sign_transaction(tx_fields, KEYS[key]).raw_transaction))


def raw_deposit(sender: bytes) -> bytes:
    return encode_deposit(
        source_hash=bytes(32), sender=sender, to=bytes(20), mint=1, value=1, gas_limit=21_000, data=b""
    )


def address(key: int) -> bytes:
    return signed(key).sender


def build_state(nonce: int = 0, balance: int = ETHER, code: Code = NO_CODE) -> WorldState:
    account = Account(nonce, balance, code, None)
    return WorldState().with_accounts({hashed_address(address(key)): account for key in range(len(KEYS))})


def build_head(state: WorldState, base_fee: int = GWEI, l1: L1Parameters = FREE_L1) -> PoolHead:
    return PoolHead(HEADER, state, ISTHMUS, base_fee, l1)


def build_pool(state: WorldState | None = None, **limits: float) -> TransactionPool:
    return TransactionPool(SPEC, build_head(state or build_state()), msgspec.convert(limits, PoolLimits))


def large_transaction(
    key: int = 0, nonce: int = 0, size_bytes: int = 120_000, tip: int = GWEI, cap: int = 100 * GWEI
) -> Transaction:
    data = random.Random(nonce).randbytes(size_bytes)
    return signed(key, nonce, tip, cap, gas=21_000 + 41 * size_bytes, data=data)


def best(pool: TransactionPool, base_fee: int = GWEI) -> BestTransactions:
    return pool.best(base_fee, pool.head.state.nonce)


def preconfirm(pool: TransactionPool, *transactions: Transaction, balance: int = ETHER) -> None:
    """Give the pool an open block with these transactions, after which their senders have `balance`."""
    accounts = {hashed_address(tx.sender): Account(tx.nonce + 1, balance, NO_CODE, None) for tx in transactions}
    state = pool.head.state.with_accounts(accounts)
    pool.pending_state = lambda: state
    pool.pending_transactions = lambda: transactions


REJECTION_CASES = [
    (signed(nonce=4), r"nonce too low: next nonce 5, tx nonce 4"),
    (signed(nonce=5, chainId=1), r"invalid sender: invalid chain id for signer: have 1 want 901"),
    (signed(nonce=5, gas=20_999), r"intrinsic gas too low: gas 20999, minimum needed 21000"),
    (signed(nonce=5, data=b"\1" * 100, gas=23_000), r"insufficient gas for floor data gas cost: gas 23000"),
    (signed(nonce=5, gas=30_000_001), r"exceeds block gas limit"),
    (signed(nonce=5, value=ETHER), r"insufficient funds for gas \* price \+ value: balance 10+, tx cost"),
    (signed(nonce=5, tip=2, cap=1), r"max priority fee per gas higher than max fee per gas"),
    (
        signed(nonce=5, to="", data=b"\0" * 49_153, gas=10**7),
        r"max initcode size exceeded: code size 49153, limit 49152",
    ),
    (signed(nonce=5, tip=0), r"transaction underpriced: gas tip cap 0, minimum needed 1"),
]


@pytest.mark.parametrize(("tx", "text"), REJECTION_CASES, ids=[text[:24] for _, text in REJECTION_CASES])
def test_rejects_invalid_transactions_with_geth_messages(tx: Transaction, text: str) -> None:
    pool = build_pool(build_state(nonce=5), tip_wei_min=1)
    with pytest.raises(InvalidTransaction, match=text):
        pool.add(tx, 0.0)
    assert len(pool) == 0
    pool.check_invariants()


def test_rejects_oversized_and_unsupported_types() -> None:
    deposit = raw_deposit(bytes(20))
    for raw in (deposit, b"\x03\xc0", b"\x7f"):
        with pytest.raises(InvalidTransaction, match="transaction type not supported"):
            decode_for_pool(raw)
    with pytest.raises(InvalidTransaction, match="oversized data: transaction size 131073, limit 131072"):
        decode_for_pool(b"\x02" + bytes(131_072))
    with pytest.raises(InvalidTransaction, match="type not supported"):
        build_pool().add(decode_transaction(deposit), 0.0)


def test_unprotected_legacy_is_accepted_only_on_development_chains() -> None:
    raw = Wallet.sign_transaction(
        {"nonce": 0, "gasPrice": GWEI, "gas": 21_000, "to": "0x" + "11" * 20, "value": 1}, KEYS[0]
    ).raw_transaction
    with pytest.raises(InvalidTransaction, match="only replay-protected"):
        TransactionPool(ChainSpec(chain_id=10), build_head(build_state()), PoolLimits()).add(
            decode_for_pool(bytes(raw)), 0.0
        )
    build_pool().add(decode_for_pool(bytes(raw)), 0.0)


def test_accepts_keyless_create2_proxy_deployment() -> None:
    """The sender has no known key: the signature is made up, and the address is recovered from it."""
    init = bytes.fromhex("604580600e600039806000f350fe") + DEPLOYMENT_PROXY_CODE
    fields = [b"", *map(minimal_bytes, (100 * GWEI, 100_000)), b"", b"", init, b"\x1b", b"\x22" * 32, b"\x22" * 32]
    tx = decode_for_pool(encode(fields))
    assert tx.sender.hex() == "3fab184622dc19b6109349b94811493bf2a45362"
    head = build_head(WorldState().with_accounts({hashed_address(tx.sender): Account(0, ETHER, NO_CODE, None)}))
    TransactionPool(SPEC, head, PoolLimits()).add(tx, 0.0)


def test_rejects_contract_sender() -> None:
    with pytest.raises(InvalidTransaction, match="sender not an eoa"):
        build_pool(build_state(code=Code.from_bytes(b"\x60\x00"))).add(signed(), 0.0)


def test_delegated_account_may_use_its_next_four_nonces_in_any_order() -> None:
    delegate = Code.from_bytes(b"\xef\x01\x00" + bytes(20))
    pool = build_pool(build_state(code=delegate))
    with pytest.raises(InvalidTransaction, match="gapped-nonce tx from delegated accounts"):
        pool.add(signed(nonce=4), 0.0)
    for nonce in (3, 0, 2, 1):
        pool.add(signed(nonce=nonce), 0.0)
    with pytest.raises(InvalidTransaction, match="in-flight transaction limit reached for delegated accounts"):
        pool.add(signed(nonce=4), 0.0)
    pool.add(signed(nonce=3, tip=2 * GWEI, cap=200 * GWEI), 0.0)
    pool.pending_state = lambda: build_state(nonce=1, code=delegate)
    pool.add(signed(nonce=4), 0.0)
    with pytest.raises(InvalidTransaction, match="in-flight transaction limit reached for delegated accounts"):
        pool.add(signed(nonce=5), 0.0)


def test_a_pending_authorization_counts_as_a_delegation() -> None:
    wish = sign_authorization(KEYS[1], 901, b"\x55" * 20, 0)
    set_code = decode_for_pool(
        sign_transaction(
            KEYS[0], chain_id=901, nonce=0, to=bytes(20), gas_limit=100_000, max_fee_per_gas=100 * GWEI,
            authorization_list=[wish, wish._replace(r=0)], kind=SET_CODE_TYPE,
        )
    )  # fmt: skip
    pool = build_pool()
    pool.add(signed(1, 0), 0.0)
    pool.add(signed(1, 1), 0.0)
    with pytest.raises(InvalidTransaction, match="authority already reserved"):
        pool.add(set_code, 0.0)
    pool.remove(signed(1, 1).hash)
    pool.add(set_code, 0.0)
    pool.check_invariants()
    for nonce in (1, 2, 3):
        pool.add(signed(1, nonce), 0.0)
    with pytest.raises(InvalidTransaction, match="in-flight transaction limit reached"):
        pool.add(signed(1, 4), 0.0)
    pool.remove(set_code.hash)
    pool.check_invariants()
    pool.add(signed(1, 4), 0.0)


def test_the_l1_fee_counts_as_a_cost() -> None:
    expensive = L1Parameters(10**12, 10**12, 10**6, 10**6, 0, 0, 0)
    pool = TransactionPool(SPEC, build_head(build_state(balance=3 * 10**15), l1=expensive))
    with pytest.raises(InvalidTransaction, match="insufficient funds"):
        pool.add(signed(), 0.0)


def test_rejects_duplicate_and_requires_price_bump_for_replacement() -> None:
    pool = build_pool()
    pool.add(signed(tip=1000, cap=100 * GWEI), 0.0)
    with pytest.raises(InvalidTransaction, match="already known"):
        pool.add(signed(tip=1000, cap=100 * GWEI), 0.0)
    for tip, cap in [(1099, 200 * GWEI), (2000, 109 * GWEI), (1000, 110 * GWEI)]:
        with pytest.raises(InvalidTransaction, match="replacement transaction underpriced"):
            pool.add(signed(tip=tip, cap=cap), 0.0)
    better = signed(tip=1100, cap=110 * GWEI)
    pool.add(better, 0.0)
    assert list(pool.transactions()) == [better]
    pool.check_invariants()


def test_balance_must_cover_all_queued_transactions() -> None:
    pool = build_pool(build_state(balance=ETHER))
    pool.add(signed(value=ETHER // 2), 0.0)
    with pytest.raises(InvalidTransaction, match="queued cost"):
        pool.add(signed(nonce=1, value=ETHER // 2), 0.0)
    pool.add(signed(value=1, tip=2 * GWEI, cap=200 * GWEI), 0.0)  # the replacement frees the funds
    pool.add(signed(nonce=1, value=ETHER // 2), 0.0)
    pool.check_invariants()


def test_validates_balance_and_nonce_against_pending_state() -> None:
    pool = build_pool(build_state(balance=10**15))
    rich = signed(1, 0, value=ETHER // 2)
    with pytest.raises(InvalidTransaction, match="insufficient funds"):
        pool.add(rich, 0.0)
    pool.pending_state = lambda: build_state(nonce=1, balance=ETHER)
    with pytest.raises(InvalidTransaction, match="nonce too low: next nonce 1, tx nonce 0"):
        pool.add(rich, 0.0)
    pool.add(signed(1, 1, value=ETHER // 2), 0.0)
    pool.check_invariants()


def test_preconfirmed_transaction_is_paid_for_once() -> None:
    pool = build_pool()
    first = signed(gas=5_000_000)  # it may cost half the balance, but uses little of its gas
    pool.add(first, 0.0)
    preconfirm(pool, first, balance=ETHER * 9 // 10)
    pool.add(signed(nonce=1, value=ETHER * 8 // 10), 0.0)
    with pytest.raises(InvalidTransaction, match="queued cost 8021"):
        pool.add(signed(nonce=2, value=ETHER // 10), 0.0)


def test_funds_spent_in_the_open_block_cannot_be_spent_again() -> None:
    pool = build_pool()
    preconfirm(pool, signed(value=ETHER // 2), balance=ETHER // 2)
    with pytest.raises(InvalidTransaction, match="insufficient funds"):
        pool.add(signed(nonce=1, value=ETHER // 2), 0.0)


def test_new_head_keeps_what_the_open_block_includes_or_has_funded() -> None:
    pool = build_pool()
    included = signed(value=ETHER // 2)
    funded = signed(nonce=1, value=2 * ETHER)
    pool.add(included, 0.0)
    preconfirm(pool, included, balance=3 * ETHER)
    pool.add(funded, 0.0)
    assert pool.set_head(pool.head, 1.0, [address(0)]) == []
    preconfirm(pool, included, balance=1)
    assert pool.set_head(pool.head, 2.0, [address(0)]) == [funded]


@pytest.mark.parametrize(
    ("limit", "text"),
    [
        ({"transactions_per_sender_max": 2}, "account limit exceeded: 2 transactions"),
        ({"size_bytes_per_sender_max": 250}, "account limit exceeded"),
        ({"transactions_max": 2}, "underpriced"),
        ({"size_bytes_max": 250}, "underpriced"),
    ],
)
def test_preconfirmed_transactions_stay_but_count_against_no_limit(limit, text) -> None:
    pool = build_pool(**limit)
    sent = [signed(nonce=nonce) for nonce in range(5)]
    for included in (0, 1, 2):
        preconfirm(pool, *sent[:included])
        for tx in sent[len(pool) : included + 2]:
            pool.add(tx, 0.0)
        with pytest.raises(InvalidTransaction, match=text):
            pool.add(sent[included + 2], 0.0)
        pool.check_invariants()
    preconfirm(pool)  # the flashblocks are discarded
    assert list(best(pool)) == sent[:4]


def test_eviction_ranks_by_what_the_open_block_lacks() -> None:
    pool = build_pool(transactions_max=4)
    cheap = signed(0, 0, tip=1)
    follows_unpooled = signed(1, 1, tip=80)
    for tx in (cheap, signed(0, 1, tip=90), follows_unpooled, signed(2, 0, tip=5)):
        pool.add(tx, 0.0)
    with pytest.raises(InvalidTransaction, match="underpriced"):
        pool.add(signed(3, 7, tip=2), 0.0)  # the pool ranks its transactions now
    preconfirm(pool, cheap, signed(1, 0))
    pool.add(signed(3, 0, tip=7), 0.0)
    pool.add(signed(4, 0, tip=6), 0.0)
    assert sorted(tx.max_priority_fee_per_gas for tx in pool.transactions()) == [1, 6, 7, 80, 90]
    pool.check_invariants()


def test_nonces_continue_after_preconfirmed_transactions_that_the_pool_never_had() -> None:
    pool = build_pool()
    preconfirm(pool, signed(0, 0), signed(0, 1))
    assert pool.next_nonce(address(0)) == 2
    pool.add(signed(0, 2), 0.0)
    pool.add(signed(0, 4), 0.0)
    counts = pool.counts()
    assert (pool.next_nonce(address(0)), counts.pending, counts.queued) == (3, 1, 1)


@pytest.mark.parametrize("first", [signed(tip=1), signed(tip=99 * GWEI), signed(tip=1, cap=GWEI - 1)])
@pytest.mark.parametrize("is_included", [True, False], ids=["included", "its nonce was used otherwise"])
def test_sender_is_ranked_by_its_first_transaction_that_the_block_lacks(first, is_included) -> None:
    pool = build_pool()
    ranked = [signed(1, tip=5 * GWEI), signed(0, 1, tip=4 * GWEI), signed(2, tip=3 * GWEI)]
    for tx in (first, *ranked):
        pool.add(tx, 0.0)
    included = [first.hash] if is_included else []
    assert list(pool.best(GWEI, lambda sender: int(sender == first.sender), included)) == ranked


def test_best_looks_up_only_the_nonces_of_senders_that_come_up() -> None:
    pool = build_pool()
    for key in range(len(KEYS)):
        pool.add(signed(key), 0.0)
    looked_up = []
    assert next(pool.best(GWEI, lambda sender: looked_up.append(sender) or 0)) == signed(0)
    assert looked_up == [address(0)]


def test_orders_by_tip_then_arrival_within_nonce_order() -> None:
    pool = build_pool()
    cheap_first = [signed(0, 0, tip=1), signed(0, 1, tip=9 * GWEI)]
    middle = [signed(1, 0, tip=5 * GWEI), signed(2, 0, tip=5 * GWEI)]
    capped = signed(3, 0, tip=4 * GWEI, cap=4 * GWEI)  # its tip is 3 gwei at a base fee of 1 gwei
    for tx in (*cheap_first, *middle, capped):
        pool.add(tx, 0.0)
    assert list(best(pool)) == [*middle, capped, *cheap_first]


def test_best_skips_nonce_gaps_and_fee_caps_below_base_fee() -> None:
    pool = build_pool()
    pool.add(signed(0, 1), 0.0)
    pool.add(signed(1, 0, cap=3 * GWEI), 0.0)
    pool.add(signed(1, 1), 0.0)
    assert list(best(pool)) == [signed(1, 0, cap=3 * GWEI), signed(1, 1)]
    assert list(best(pool, base_fee=4 * GWEI)) == []
    pool.add(signed(0, 0), 0.0)
    assert [tx.nonce for tx in best(pool) if tx.sender == address(0)] == [0, 1]
    counts = pool.counts()
    assert (counts.pending, counts.queued) == (4, 0)
    assert pool.next_nonce(address(0)) == 2


def test_best_skips_invalidated_sender() -> None:
    pool = build_pool()
    for nonce in range(3):
        pool.add(signed(0, nonce, tip=3 * GWEI), 0.0)
        pool.add(signed(1, nonce, tip=2 * GWEI), 0.0)
    yielded = []
    iterator = best(pool)
    for tx in iterator:
        yielded.append((tx.sender, tx.nonce))
        if (tx.sender, tx.nonce) == (address(0), 1):
            iterator.invalidate(tx.sender)
    assert yielded == [(address(0), 0), (address(0), 1), *((address(1), nonce) for nonce in range(3))]


def test_best_starts_at_nonce_of_open_block() -> None:
    pool = build_pool()
    for nonce in range(4):
        pool.add(signed(0, nonce), 0.0)
    assert [tx.nonce for tx in pool.best(GWEI, lambda _sender: 2)] == [2, 3]
    hashes = [tx.hash for tx in sorted(pool.transactions(), key=lambda tx: tx.nonce)]
    assert [tx.nonce for tx in pool.best(GWEI, lambda _sender: 2, hashes[:2])] == [2, 3]
    assert list(pool.best(GWEI, lambda _sender: pytest.fail("nothing of this sender is left"), hashes)) == []


def test_full_pool_evicts_cheapest_transaction() -> None:
    pool = build_pool(transactions_max=3)
    pool.add(signed(0, 0, tip=5), 0.0)
    pool.add(signed(0, 1, tip=100), 0.0)  # priority 5, because it depends on nonce 0
    pool.add(signed(1, 0, tip=7), 0.0)
    with pytest.raises(InvalidTransaction, match="transaction underpriced"):
        pool.add(signed(2, 0, tip=5), 0.0)
    pool.add(signed(2, 0, tip=6), 0.0)
    assert signed(0, 1, tip=100).hash not in pool and signed(0, 0, tip=5).hash in pool
    with pytest.raises(InvalidTransaction, match="transaction underpriced"):
        pool.add(signed(3, 5, tip=90), 0.0)  # behind a nonce gap, so it has the lowest priority
    pool.check_invariants()


def test_transaction_behind_nonce_gap_is_evicted_first() -> None:
    pool = build_pool(transactions_max=2)
    pool.add(signed(0, 3, tip=50 * GWEI), 0.0)
    pool.add(signed(1, 0, tip=2), 0.0)
    pool.add(signed(2, 0, tip=1), 0.0)
    assert signed(0, 3, tip=50 * GWEI).hash not in pool
    pool.check_invariants()


def test_rejected_transaction_evicts_nothing() -> None:
    pool = build_pool(size_bytes_max=500, transaction_size_bytes_max=100_000)
    for key, tip in [(0, 1), (1, 2), (2, 9), (3, 9)]:
        pool.add(signed(key, tip=tip), 0.0)
    before = sorted(tx.hash for tx in pool.transactions())
    wide = signed(4, tip=5, data=b"\0" * 300, gas=100_000)  # evicting the two cheap ones frees too little space
    with pytest.raises(InvalidTransaction, match="transaction underpriced"):
        pool.add(wide, 0.0)
    assert sorted(tx.hash for tx in pool.transactions()) == before
    pool.check_invariants()
    pool.add(signed(5, tip=3), 0.0)
    assert signed(0, tip=1).hash not in pool


def test_limits_transactions_per_sender() -> None:
    pool = build_pool(transactions_per_sender_max=2)
    pool.add(signed(0, 0), 0.0)
    pool.add(signed(0, 1), 0.0)
    with pytest.raises(InvalidTransaction, match="account limit exceeded"):
        pool.add(signed(0, 2), 0.0)
    pool.add(signed(0, 1, tip=2 * GWEI, cap=200 * GWEI), 0.0)


@pytest.mark.parametrize(
    "limit",
    [
        {"transactions_per_sender_max": 2},
        {"size_bytes_per_sender_max": 250},
        {"transactions_per_sender_max": 2, "transactions_max": 2},
    ],
)
def test_transactions_behind_a_gap_give_way_to_the_ones_that_fill_it(limit) -> None:
    pool = build_pool(**limit)
    sent = [signed(nonce=nonce) for nonce in range(4)]
    for tx in (sent[3], sent[2]):
        pool.add(tx, 0.0)
    with pytest.raises(InvalidTransaction, match="insufficient funds"):
        pool.add(signed(nonce=0, value=10**6 * ETHER), 0.0)
    assert pool.queue(address(0)) == sent[2:]
    pool.add(sent[0], 0.0)
    assert pool.queue(address(0)) == [sent[0], sent[2]]
    assert pool.reinject(sent[1:], 0.0) == [sent[1]]
    assert list(best(pool)) == sent[:2]
    pool.check_invariants()


def test_gap_can_be_filled_in_a_pool_that_is_full_of_the_senders_later_transactions() -> None:
    pool = build_pool(transactions_max=2)
    for nonce in (1, 2, 0):
        pool.add(signed(nonce=nonce), 0.0)
    assert list(best(pool)) == [signed(nonce=0), signed(nonce=1)]
    pool.check_invariants()


def test_gap_can_be_filled_although_later_transactions_claim_the_balance() -> None:
    pool = build_pool()
    for nonce in (1, 0):
        pool.add(signed(nonce=nonce, value=ETHER * 2 // 3), 0.0)
    with pytest.raises(InvalidTransaction, match="insufficient funds"):
        pool.add(signed(nonce=2), 0.0)


def test_new_head_drops_included_transactions_and_reorg_reinjects_them() -> None:
    pool = build_pool()
    sent = [signed(0, nonce) for nonce in range(3)]
    for tx in (*sent, signed(1, 0)):
        pool.add(tx, 0.0)
    revision = pool.revision
    dropped = pool.set_head(build_head(build_state(nonce=2)), 1.0, [address(0)])
    assert dropped == sent[:2] and pool.revision > revision
    assert list(best(pool)) == sent[2:]
    assert pool.set_head(build_head(build_state()), 2.0) == []
    deposit = decode_transaction(raw_deposit(address(0)))
    assert pool.reinject([deposit, *sent], 2.0) == sent[:2]
    assert [tx for tx in best(pool) if tx.sender == address(0)] == sent
    pool.check_invariants()


def test_new_head_drops_unaffordable_and_oversized_transactions() -> None:
    pool = build_pool()
    expensive = signed(0, 0, value=ETHER // 2)
    wide = signed(1, 0, gas=25_000_000, cap=10**9)
    fine = signed(2, 0)
    for tx in (expensive, wide, fine):
        pool.add(tx, 0.0)
    poorer = build_head(build_state(balance=ETHER // 4))
    assert pool.set_head(poorer, 1.0, [address(0), address(2)]) == [expensive]
    small = msgspec.structs.replace(poorer, header=msgspec.structs.replace(HEADER, gas_limit=20_000_000))
    assert pool.set_head(small, 2.0, [address(1)]) == [wide]
    assert list(pool.transactions()) == [fine]
    pool.check_invariants()


def test_transaction_behind_nonce_gap_expires() -> None:
    pool = build_pool(waiting_s_max=10)
    pool.add(signed(0, 5), 0.0)
    pool.add(signed(0, 0), 0.0)
    pool.add(signed(1, 5), 95.0)
    dropped = [tx for step in range(200) for tx in pool.set_head(pool.head, 100.0 + step / 1000)]
    assert dropped == [signed(0, 5)]
    pool.check_invariants()


def test_lifetime_counts_only_the_time_behind_a_nonce_gap() -> None:
    def sweep(now: float) -> list[Transaction]:
        return [tx for _ in range(SWEEP_INTERVAL_HEADS) for tx in pool.set_head(pool.head, now)]

    pool = build_pool(waiting_s_max=10)
    pool.add(signed(0, 0), 0.0)
    pool.add(signed(0, 1), 0.0)
    assert sweep(100.0) == []
    pool.remove(signed(0, 0).hash)
    assert (sweep(109.0), sweep(111.0)) == ([], [signed(0, 1)])


def test_remove() -> None:
    pool = build_pool()
    pool.add(signed(), 0.0)
    assert pool.remove(signed().hash) is signed() and pool.remove(signed().hash) is None
    assert pool.get(signed().hash) is None and pool.queue(address(0)) == []
    pool.check_invariants()


def test_operator_drop_is_tracked_until_new_head_or_resend() -> None:
    pool = build_pool()
    pool.add(signed(), 0.0)
    pool.add(signed(1), 0.0)
    assert pool.drop_by_operator((signed().hash, b"unknown", signed(1).hash)) == [signed(), signed(1)]
    assert len(pool) == 0 and pool.operator_dropped == {signed().hash, signed(1).hash}
    pool.add(signed(), 1.0)
    assert pool.operator_dropped == {signed(1).hash}
    pool.check_invariants()
    pool.set_head(pool.head, 2.0)
    assert pool.operator_dropped == set()


@pytest.mark.extended
@settings(max_examples=60, deadline=None)
@given(st.integers(0, 2**32), st.integers(3, 12))
def test_random_operations_keep_invariants_and_order(seed: int, room: int) -> None:
    rng = random.Random(seed)
    pool = build_pool(transactions_max=room, transactions_per_sender_max=4)
    nonces = 0
    for step in range(60):
        action = rng.random()
        if action < 0.85:
            tip = rng.choice((1, 2, 3, 50)) * GWEI
            tx = signed(rng.randrange(len(KEYS)), rng.randrange(6), tip=tip, cap=rng.choice((2, 60, 99)) * GWEI + tip)
            try:
                pool.add(tx, float(step))
                assert tx.hash in pool
            except InvalidTransaction:
                pass
        elif action < 0.95:
            nonces = rng.randrange(4)
            pool.set_head(
                build_head(build_state(nonce=nonces), rng.choice((1, 3, 70)) * GWEI),
                float(step),
                map(address, range(8)),
            )
        else:
            pool.remove(next((tx.hash for tx in pool.transactions()), b""))
        pool.check_invariants()
    expected = {key: nonces for key in map(address, range(len(KEYS)))}
    tips: list[int] = []
    for tx in best(pool, GWEI):
        assert tx.nonce == expected[tx.sender]
        expected[tx.sender] += 1
        tip = effective_tip(tx, GWEI)
        head_of_another = [
            effective_tip(other.tx, GWEI)
            for key, queue in pool._queues.items()
            if key != tx.sender and (other := queue.get(expected[key])) is not None
        ]
        assert all(tip >= other for other in head_of_another)
        tips.append(tip)


def test_limits_bytes_per_sender() -> None:
    pool = build_pool(build_state(balance=100 * ETHER), size_bytes_per_sender_max=250_000)
    pool.add(large_transaction(nonce=1), now=0)
    pool.add(large_transaction(nonce=2), now=0)
    with pytest.raises(InvalidTransaction, match=r"account limit exceeded: 2\d{5} bytes pooled for this sender"):
        pool.add(large_transaction(nonce=3, size_bytes=10_000), now=0)
    pool.add(large_transaction(nonce=2, size_bytes=1_000, tip=2 * GWEI, cap=200 * GWEI), now=0)
    pool.add(large_transaction(nonce=3), now=0)
    pool.add(large_transaction(key=1, nonce=1), now=0)
    pool.check_invariants()
    assert len(pool) == 4


def test_validation_does_not_compress_large_transaction(monkeypatch: pytest.MonkeyPatch) -> None:
    """Compression would block the event loop for 130 ms, even for a gapped or unfunded transaction."""
    monkeypatch.setattr(transaction, "fastlz_size", lambda data: pytest.fail("compressed"))
    l1 = L1Parameters(GWEI, GWEI, 10**6, 10**6, 0, 0, 0)
    pool = TransactionPool(SPEC, build_head(build_state(balance=6 * ETHER // 10), l1=l1))
    pool.add(large_transaction(nonce=7), now=0)
    with pytest.raises(InvalidTransaction, match="insufficient funds"):
        pool.add(large_transaction(nonce=8), now=0)


def test_fork_with_gas_cap_drops_transactions_above_it_with_reason() -> None:
    state = build_state(balance=10 * ETHER)
    spec = ChainSpec(chain_id=901, jovian_time=0, karst_time=1_002)
    header = msgspec.structs.replace(HEADER, extra_data=b"\1" + HEADER.extra_data[1:] + bytes(8))
    pool = TransactionPool(spec, PoolHead.from_header(spec, header, state))
    above = signed(0, gas=(1 << 24) + 1)
    at_the_cap = signed(1, gas=1 << 24)
    behind = signed(0, 1)
    for tx in (above, at_the_cap, behind):
        pool.add(tx, 0.0)
    header = msgspec.structs.replace(header, number=8, timestamp=1_002)
    assert pool.set_head(PoolHead.from_header(spec, header, state), 1.0) == [above]
    assert above.hash not in pool
    assert at_the_cap.hash in pool
    assert behind.hash in pool
    pool.check_invariants()
    text = r"transaction gas limit too high \(cap: 16777216, tx: 16777217\)"
    with pytest.raises(InvalidTransaction, match="transaction dropped: " + text):
        pool.add(above, 2.0)
    with pytest.raises(InvalidTransaction, match="^" + text):
        pool.add(signed(2, gas=(1 << 24) + 1), 2.0)
