"""The WETH predeploy: deposits, transfers, allowances and withdrawals."""

from typing import Any

from eth_abi import encode

from flashblocks.execution.block.fees import WETH
from flashblocks.execution.block.weth import DEPOSIT_TOPIC, TRANSFER_TOPIC, WITHDRAWAL_TOPIC
from flashblocks.execution.evm.assembler import selector
from flashblocks.execution.primitives.keccak import keccak256
from flashblocks.execution.rpc.calls import call

UNLIMITED_ALLOWANCE = 2**256 - 1


def call_data(signature: str, *values: Any) -> bytes:
    types = signature[signature.index("(") + 1 : -1].split(",") if values else []
    return selector(signature) + encode(types, values)


class WethClient:
    """Calls WETH in one open block; senders are identified by their test account index."""

    def __init__(self, chain: Any) -> None:
        self.chain = chain
        self.block = chain.open()

    def send(self, account: int, signature: str, *values: Any, value: int = 0) -> Any:
        data = call_data(signature, *values) if signature else b""
        raw = self.chain.send(account, WETH, data=data, value=value, gas_limit=200_000)
        return self.block.append(raw)

    def read(self, signature: str, *values: Any) -> bytes:
        state = self.block.assemble().state
        return call(self.chain.spec, self.chain.head, state, to=WETH, data=call_data(signature, *values)).output

    def balances(self, *accounts: bytes) -> list[int]:
        return [int.from_bytes(self.read("balanceOf(address)", account), "big") for account in accounts]


def test_name_symbol_and_decimals(chain: Any) -> None:
    token = WethClient(chain)
    assert token.read("name()") == encode(["string"], ["Wrapped Ether"])
    assert token.read("symbol()") == encode(["string"], ["WETH"])
    assert token.read("decimals()") == encode(["uint8"], [18])


def test_deposit_transfer_and_withdraw(chain: Any, wallets: list[bytes]) -> None:
    token = WethClient(chain)
    alice = wallets[1]
    bob = wallets[2]
    (log,) = token.send(1, "deposit()", value=50).logs
    assert (log.topics, log.data) == ((_word(DEPOSIT_TOPIC), alice.rjust(32, b"\0")), encode(["uint256"], [50]))
    token.send(1, "", value=20)
    token.send(1, "somethingUnknown(uint256)", 7, value=30)
    assert token.balances(alice, bob) == [100, 0]
    assert int.from_bytes(token.read("totalSupply()"), "big") == 100
    (log,) = token.send(1, "transfer(address,uint256)", bob, 40).logs
    assert log.topics == (_word(TRANSFER_TOPIC), alice.rjust(32, b"\0"), bob.rjust(32, b"\0"))
    assert log.data == encode(["uint256"], [40])
    assert token.balances(alice, bob) == [60, 40]
    assert token.send(1, "transfer(address,uint256)", bob, 61).status == 0
    assert token.send(1, "transfer(address,uint256)", alice, 60).status == 1
    before = token.block.assemble().state.balance(WETH)
    (log,) = token.send(2, "withdraw(uint256)", 15).logs
    assert (log.topics, log.data) == ((_word(WITHDRAWAL_TOPIC), bob.rjust(32, b"\0")), encode(["uint256"], [15]))
    assert before - token.block.assemble().state.balance(WETH) == 15
    assert token.send(2, "withdraw(uint256)", 26).status == 0
    assert token.send(2, "transfer(address,uint256)", alice, 0, value=1).status == 0, "transfer is not payable"
    assert token.balances(alice, bob) == [60, 25]


def test_allowances(chain: Any, wallets: list[bytes]) -> None:
    token, alice, bob, carol = WethClient(chain), *wallets[1:4]
    token.send(1, "deposit()", value=100)

    def allowed() -> int:
        return int.from_bytes(token.read("allowance(address,address)", alice, bob), "big")

    transfer_from = "transferFrom(address,address,uint256)"
    assert token.send(2, transfer_from, alice, carol, 1).status == 0
    (log,) = token.send(1, "approve(address,uint256)", bob, 30).logs
    assert log.topics[1:] == (alice.rjust(32, b"\0"), bob.rjust(32, b"\0"))
    assert (token.send(2, transfer_from, alice, carol, 20).status, allowed()) == (1, 10)
    assert (token.send(2, transfer_from, alice, carol, 11).status, allowed()) == (0, 10)
    token.send(1, "approve(address,uint256)", bob, UNLIMITED_ALLOWANCE)
    assert (token.send(2, transfer_from, alice, carol, 11).status, allowed()) == (1, UNLIMITED_ALLOWANCE)
    assert token.send(2, transfer_from, alice, carol, 70).status == 0, "exceeds the balance"
    assert token.send(1, transfer_from, alice, carol, 1).status == 1, "the owner needs no allowance"
    assert token.balances(alice, carol) == [68, 32]


def test_storage_layout_matches_solidity(chain: Any, wallets: list[bytes]) -> None:
    token = WethClient(chain)
    alice = wallets[1]
    bob = wallets[2]
    token.send(1, "deposit()", value=9)
    token.send(1, "approve(address,uint256)", bob, 4)
    state = token.block.assemble().state
    slot = keccak256(encode(["address", "uint256"], [alice, 0]))
    assert state.storage(WETH, int.from_bytes(slot, "big")) == 9
    slot = keccak256(encode(["address", "bytes32"], [bob, keccak256(encode(["address", "uint256"], [alice, 1]))]))
    assert state.storage(WETH, int.from_bytes(slot, "big")) == 4


def _word(text: str) -> bytes:
    return bytes.fromhex(text[2:])
