"""A fake live chain with a Uniswap-V2-like exchange: tokens, a pool, a router and accounts ready to trade."""

from dataclasses import dataclass
from typing import Any

from web3 import Web3

from flashblocks.execution.accounts import TEST_ACCOUNTS
from flashblocks.execution.block.open_block import BuiltBlock
from flashblocks.execution.chain.block import ChainBlock
from flashblocks.execution.primitives.transaction import decode_transaction
from flashblocks.op_node.deposits import decode_l1_info
from tests.execution import vyper_contracts as contracts
from tests.execution.conftest import Chain
from tests.fork.fake_endpoint import FakeEndpoint

ALICE = 0
BOB = 1
WETH = "0x4200000000000000000000000000000000000006"
NEVER = 2**64
GAS = 5_000_000


@dataclass
class Exchange:
    """The exchange's contract addresses and the endpoint of its chain."""

    live: FakeEndpoint
    tokens: list[str]
    router: str
    pool: bytes

    def swap(self, amount: int, to: str) -> tuple[str, str]:
        """Return the address and calldata of a swap of wrapped ether for the token."""
        arguments = [amount, 0, self.tokens, to, NEVER]
        router = contracts.interface("router", self.router)
        return self.router, router.encode_abi("swapExactTokensForTokens", args=arguments)

    def balance_of(self, token: int, holder: str) -> tuple[str, str]:
        """Return the address and calldata of a balanceOf call."""
        interface = contracts.interface("token", self.tokens[token])
        return self.tokens[token], interface.encode_abi("balanceOf", args=[Web3.to_checksum_address(holder)])

    def transfer(self, token: int, to: str, amount: int) -> tuple[str, str]:
        """Return the address and calldata of a token transfer."""
        interface = contracts.interface("token", self.tokens[token])
        arguments = [Web3.to_checksum_address(to), amount]
        return self.tokens[token], interface.encode_abi("transfer", args=arguments)


def address_of(account: int) -> str:
    return str(Web3.to_checksum_address(TEST_ACCOUNTS[account].address))


def live_exchange(**options: Any) -> Exchange:
    """Deploy and fund the exchange on a new chain, whose head is the block to fork."""
    chain = Chain.new(jovian_time=0, karst_time=0)
    emitters = list[bytes]()
    blocks = list[BuiltBlock]()

    def block(*transactions: bytes) -> list[str]:
        opened = chain.open()
        receipts = [opened.append(raw) for raw in transactions]
        assert all(receipt.status for receipt in receipts)
        blocks.append(opened.assemble())
        chain.advance(blocks[-1])
        emitters.extend(log.address for receipt in receipts for log in receipt.logs)
        return [str(Web3.to_checksum_address(one.contract_address or bytes(20))) for one in receipts]

    def create(*initcodes: bytes) -> list[str]:
        return block(*(chain.send(ALICE, None, data=initcode, gas_limit=GAS) for initcode in initcodes))

    def call(account: int, name: str, address: str, function: str, *arguments: Any) -> bytes:
        data = contracts.interface(name, address).encode_abi(function, args=list(arguments))
        return chain.send(account, bytes.fromhex(address[2:]), data=bytes.fromhex(data[2:]), gas_limit=GAS)

    token, blueprint = create(contracts.deployment("token", "Token", "T", 10**24), contracts.blueprint("pair"))
    tokens = [WETH, token]
    (factory,) = create(contracts.deployment("factory", blueprint))
    (router,) = create(contracts.deployment("router", factory))
    block(
        *(
            chain.send(account_index, bytes.fromhex(WETH[2:]), value=10**21, gas_limit=GAS)
            for account_index in (ALICE, BOB)
        ),
        *(
            call(account_index, "token", token, "approve", router, 2**256 - 1)
            for token in tokens
            for account_index in (ALICE, BOB)
        ),
    )
    block(call(ALICE, "router", router, "addLiquidity", *tokens, 10**20, 4 * 10**20, address_of(ALICE), NEVER))
    live = FakeEndpoint(chain.spec.chain_id, chain.head, chain.state, decode_l1_info(chain.l1_deposit()), **options)
    last = blocks[-1]
    live.block = ChainBlock(last.header, tuple(map(decode_transaction, last.transactions)), last.receipts, last.state)
    return Exchange(live, tokens, router, emitters[-1])  # the pool emits the last log
