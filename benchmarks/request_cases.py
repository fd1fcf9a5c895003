"""The workload of `anvil_race.py`: the contracts and blocks of a development chain, and the requests to time.

A case draws its input from the chain's random generator, so that a cache of responses would not help.
"""

from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from itertools import batched
from random import Random
from typing import Any, NamedTuple

from timed_client import Call, TimedClient
from websockets.sync.client import ClientConnection

from flashblocks.execution.accounts import TEST_ACCOUNTS
from flashblocks.execution.evm.assembler import assemble
from flashblocks.execution.primitives.signing import sign_transaction
from flashblocks.wire.hexadecimal import data

OWNER = data(TEST_ACCOUNTS[0].address)
BLOCK_SWAPS = 200
SWAP_GAS = 400_000
LOGS_PER_SWAP = 4
LONG_TRANSACTION_GAS = 9_500_000
ENTRIES_PER_TRANSACTION = 150
FIRST_ENTRY = 1 << 32  # above the precompiles
MINED_BLOCKS = 1_000
SENDS_PER_BATCH = 50


def _hash_loop(rounds: int) -> str:
    return f"{rounds} again: 64 push0 keccak256 push0 mstore 1 swap1 sub dup1 @again jumpi pop"


SWAP_CODE = " ".join(  # as much work as an exchange's swap: two new slots, eight changed ones, hashes and logs
    [
        "push0 calldataload push0 mstore",
        *["1 32 push0 keccak256 dup1 push0 mstore sstore"] * 2,
        *(f"{slot} sload 1 add {slot} sstore" for slot in range(8)),
        _hash_loop(400),
        *["push0 mload caller push0 calldataload 64 push0 log3"] * LOGS_PER_SWAP,
    ]
)
HASHER_CODE = f"push0 calldataload push0 mstore {_hash_loop(60_000)}"
TABLE_CODE = """
    push0 calldataload dup1 32 calldataload add         ; the next entry, and the end
    next: dup2 dup2 eq @done jumpi
    dup2 sload pop callvalue iszero @advance jumpi
    dup2 dup1 sstore                                    ; with ether, fill the slot and create an account
    push0 push0 push0 push0 1 dup7 push0 call pop
    advance: swap1 1 add swap1 @next jump
    done: stop
"""


class DevChain(TimedClient):
    """A development chain with the contracts, and with a block full of swaps."""

    def __init__(self, url: str, *, mines_each_transaction: bool) -> None:
        super().__init__(url)
        self.random = Random(0)
        self.entry_count = 0
        self._grown_height = 0
        self._chain_id = int(self.call("eth_chainId"), 16)
        self.swapper, self.hasher, self.table = map(self._deploy, (SWAP_CODE, HASHER_CODE, TABLE_CODE))
        self.call("evm_mine")
        if mines_each_transaction:
            self.call("evm_setAutomine", False)
        hashes = self._send([(self.swapper, self.random.randbytes(32), 0) for _ in range(BLOCK_SWAPS)], SWAP_GAS)
        if mines_each_transaction:
            self.call("evm_mine")
            self.call("evm_setAutomine", True)
        receipts = [self.receipt(each) for each in hashes]
        self.call("evm_mine")
        ((self.full_block, _),) = Counter(each["blockNumber"] for each in receipts).most_common(1)
        self.swaps = [each["transactionHash"] for each in receipts if each["blockNumber"] == self.full_block]

    def grow_history(self, height: int) -> None:
        """Mine up to a height, with a swap before every thousand blocks."""
        self._grown_height = height
        while (missing := height - int(self.call("eth_blockNumber"), 16)) > 0:
            self.send_and_wait(self.swap())
            self.call("anvil_mine", hex(min(missing, MINED_BLOCKS)))

    def grow_state(self, entry_count: int) -> None:
        """Add accounts, and slots of the table, until there are this many of each."""
        while self.entry_count < entry_count:
            count = min(ENTRIES_PER_TRANSACTION, entry_count - self.entry_count)
            (sent,) = self._send([(self.table, _words(FIRST_ENTRY + self.entry_count, count), count)])
            self.receipt(sent)
            self.entry_count += count
        self.call("evm_mine")

    def send_and_wait(self, message: dict[str, str]) -> str:
        """Send a transaction from an unlocked account, wait for its receipt, and return its hash."""
        return self.receipt(self.call("eth_sendTransaction", message))["transactionHash"]

    def swap(self) -> dict[str, str]:
        return _message(self.swapper, self.random.randbytes(32))

    def hashing(self) -> dict[str, str]:
        return _message(self.hasher, self.random.randbytes(32))

    def table_read(self, count: int) -> dict[str, str]:
        first = self.random.randint(0, max(0, self.entry_count - count))
        return _message(self.table, _words(FIRST_ENTRY + first, count))

    def account(self) -> str:
        """Return the address of an entry, which is also its slot. It exists once the state has grown."""
        return data((FIRST_ENTRY + self.random.randrange(self.entry_count or FIRST_ENTRY)).to_bytes(20))

    def balances(self, count: int) -> list[Call]:
        return [("eth_getBalance", self.account(), "latest") for _ in range(count)]

    def old_block(self) -> str:
        """Return the number of a block in the first half of the grown history."""
        return hex(self.random.randint(0, self._grown_height // 2))

    def _deploy(self, source: str) -> str:
        code = assemble(source)
        copy = f"0x{len(code):04x} dup1 10 push0 codecopy push0 return"  # 10 bytes
        return self.receipt(*self._send([(None, assemble(copy) + code, 0)], 1_000_000))["contractAddress"]

    def _send(self, messages: list[tuple[str | None, bytes, int]], gas: int = LONG_TRANSACTION_GAS) -> list[str]:
        """Sign and send each recipient, input and value, and return the hashes."""
        first_nonce = int(self.call("eth_getTransactionCount", OWNER, "pending"), 16)
        raws = [
            sign_transaction(
                TEST_ACCOUNTS[0].private_key,
                chain_id=self._chain_id,
                nonce=nonce,
                to=None if to is None else bytes.fromhex(to[2:]),
                data=calldata,
                value=value,
                gas_limit=gas,
                max_fee_per_gas=10**11,
                max_priority_fee_per_gas=10**9,
            )
            for nonce, (to, calldata, value) in enumerate(messages, first_nonce)
        ]
        calls = [("eth_sendRawTransaction", data(raw)) for raw in raws]
        return [sent for part in batched(calls, SENDS_PER_BATCH, strict=False) for sent in self.batch(part)]


def _words(*numbers: int) -> bytes:
    return b"".join(number.to_bytes(32) for number in numbers)


def _message(to: str, calldata: bytes) -> dict[str, str]:
    return {"from": OWNER, "to": to, "data": data(calldata)}


class Case(NamedTuple):
    """A row of the table. Its time is how long `run` waits for the node."""

    name: str
    samples: int
    run: Callable[[DevChain], object]


def _request(name: str, samples: int, method: str, parameters: Callable[[DevChain], list[Any]] = lambda _: []) -> Case:
    return Case(f"{method}, {name}" if name else method, samples, lambda chain: chain.call(method, *parameters(chain)))


def _snapshot_send_revert(chain: DevChain) -> None:
    snapshot = chain.call("evm_snapshot")
    chain.send_and_wait({"from": OWNER, "to": OWNER, "value": "0x1"})
    chain.call("evm_revert", snapshot)


def _slot(chain: DevChain) -> str:
    return "0x" + chain.account()[2:].zfill(64)


def _percentiles(chain: DevChain) -> list[int]:
    return sorted(chain.random.sample(range(101), 2))


@contextmanager
def _websockets(chain: DevChain, count: int, *subscription: Any) -> Iterator[list[ClientConnection]]:
    """Open connections and subscribe each, or else make one call. That does not count."""
    waited_s = chain.waited_s
    with ExitStack() as stack:
        opened = [stack.enter_context(chain.open_websocket()) for _ in range(count)]
        for websocket in opened:
            chain.call_each(websocket, [("eth_subscribe", *subscription) if subscription else ("eth_chainId",)])
        chain.waited_s = waited_s
        yield opened


def _over_websocket(name: str, samples: int, calls: Callable[[DevChain], list[Call]]) -> Case:
    def run(chain: DevChain) -> None:
        with _websockets(chain, 1) as (websocket,):
            chain.call_each(websocket, calls(chain))

    return Case(name, samples, run)


def _new_heads(subscribers: int) -> Callable[[DevChain], None]:
    def run(chain: DevChain) -> None:
        with _websockets(chain, subscribers, "newHeads") as opened:
            chain.call("evm_mine")
            for websocket in opened:
                chain.receive(websocket, 1)

    return run


def _swap_logs(chain: DevChain) -> None:
    with _websockets(chain, 1, "logs", {"address": chain.swapper}) as (websocket,):
        chain.call("eth_sendTransaction", chain.swap())
        chain.receive(websocket, LOGS_PER_SWAP)


CALLS = {"tracer": "callTracer"}
PRESTATE = {"tracer": "prestateTracer"}

BALANCES = Case("a batch of 100 balances", 19, lambda c: c.batch(c.balances(100)))
SWAP_CALL = _request("a swap", 49, "eth_call", lambda c: [c.swap(), "latest"])
PROOF = _request("", 9, "eth_getProof", lambda c: [c.table, [_slot(c), _slot(c)], "latest"])
RECEIPT = _request("", 49, "eth_getTransactionReceipt", lambda c: [c.random.choice(c.swaps)])
STATE_DUMP = _request("", 3, "anvil_dumpState")
SEND = Case("eth_sendTransaction to its receipt", 19, lambda c: c.send_and_wait(c.swap()))
MINE = _request("", 19, "evm_mine")
FEES = _request("1,000 blocks", 7, "eth_feeHistory", lambda c: [hex(MINED_BLOCKS), "latest", _percentiles(c)])
ALL_LOGS = _request("all blocks", 7, "eth_getLogs", lambda c: [{"fromBlock": "0x0", "address": c.hasher}])

REQUESTS = (
    _request("", 99, "eth_blockNumber"),
    _request("", 99, "eth_getBalance", lambda c: [c.account(), "latest"]),
    BALANCES,
    SWAP_CALL,
    _request("5 Mgas of hashing", 7, "eth_call", lambda c: [c.hashing(), "latest"]),
    _request("4,000 empty slots", 7, "eth_call", lambda c: [c.table_read(4_000), "latest"]),
    _request("an earlier block", 49, "eth_call", lambda c: [c.swap(), c.full_block]),
    _request("a transfer", 49, "eth_estimateGas", lambda c: [{"from": OWNER, "to": c.account()}]),
    _request("a swap", 19, "eth_estimateGas", lambda c: [c.swap()]),
    _request("5 Mgas of hashing", 3, "eth_estimateGas", lambda c: [c.hashing()]),
    _request("a swap", 19, "eth_createAccessList", lambda c: [c.swap(), "latest"]),
    _request("20 swaps", 7, "eth_simulateV1", lambda c: [{"blockStateCalls": [{"calls": [c.swap()] * 20}]}, "latest"]),
    PROOF,
    RECEIPT,
    _request("a full block", 9, "eth_getBlockByNumber", lambda c: [c.full_block, True]),
    _request("a full block", 9, "eth_getBlockReceipts", lambda c: [c.full_block]),
    _request("a full block", 9, "eth_getLogs", lambda c: [{"fromBlock": c.full_block, "toBlock": c.full_block}]),
    _request("calls of a block's last", 7, "debug_traceTransaction", lambda c: [c.swaps[-1], CALLS]),
    _request("prestate of a block's last", 7, "debug_traceTransaction", lambda c: [c.swaps[-1], PRESTATE]),
    _request("opcodes of a swap", 5, "debug_traceCall", lambda c: [c.swap(), "latest", {}]),
    _request("calls of 5 Mgas", 3, "debug_traceCall", lambda c: [c.hashing(), "latest", CALLS]),
    STATE_DUMP,
    SEND,
    MINE,
    _request("", 9, "anvil_setBalance", lambda c: [c.account(), "0x1"]),
    _request("", 9, "anvil_setStorageAt", lambda c: [c.swapper, "0xff", data(c.random.randbytes(32))]),
    Case("snapshot, send and revert", 9, _snapshot_send_revert),
    _request("1,000 blocks", 1, "anvil_mine", lambda _: [hex(MINED_BLOCKS)]),
    ALL_LOGS,
    FEES,
)
WEBSOCKET = (
    _over_websocket("eth_getBalance", 49, lambda c: c.balances(1)),
    _over_websocket("100 balances at once", 19, lambda c: c.balances(100)),
    _over_websocket("eth_call, a swap", 49, lambda c: [("eth_call", c.swap(), "latest")]),
    _over_websocket("eth_getBlockReceipts, a full block", 9, lambda c: [("eth_getBlockReceipts", c.full_block)]),
    Case("evm_mine to its head", 19, _new_heads(1)),
    Case("evm_mine to 100 subscribers' heads", 5, _new_heads(100)),
    Case("eth_sendTransaction to its logs", 9, _swap_logs),
)
HISTORY = (
    _request("an old block", 49, "eth_getBlockByNumber", lambda c: [c.old_block(), False]),
    _request("an old block", 9, "eth_getBalance", lambda c: [OWNER, c.old_block()]),
    RECEIPT,
    ALL_LOGS,
    FEES,
    MINE,
)
STATE = (
    BALANCES,
    SWAP_CALL,
    _request("1,000 slots", 7, "eth_call", lambda c: [c.table_read(1_000), "latest"]),
    PROOF,
    STATE_DUMP,
    SEND,
)
