"""The `anvil_…`, `hardhat_…` and `evm_…` methods that a replicated OP Stack chain can support.

Impersonation and changes to balances and nonces are deposits in the next block, so every execution client applies them
and no state changes outside a block. Methods that cannot work this way are rejected with an alternative (see
`flashblocks.rpc_node.unsupported_methods`).
"""

from __future__ import annotations

import asyncio
import re
from collections.abc import Callable
from secrets import token_hex
from typing import Any, NoReturn

from flashblocks.actors.execution.reads import RpcReads
from flashblocks.actors.fork.endpoints import display_names
from flashblocks.actors.fork.reader import ForkFile
from flashblocks.actors.links.jsonrpc.operator_methods import Operators
from flashblocks.actors.links.jsonrpc.server import Method
from flashblocks.actors.rpc_node.deposit_injector import Deposit, DepositInjector
from flashblocks.actors.rpc_node.follower import PreconfFollower
from flashblocks.actors.rpc_node.transaction_filler import FilledTransaction
from flashblocks.execution.rpc.arguments import parse_address
from flashblocks.execution.rpc.serialization import block_time_ms
from flashblocks.rpc_node.chain_updates import ChainUpdate, HeadChanged
from flashblocks.rpc_node.unsupported_methods import UNSUPPORTED_METHODS
from flashblocks.tracing.upstream_metrics import package_version
from flashblocks.wire.base_time import BLOCKS_IN_TWO_SECONDS
from flashblocks.wire.hexadecimal import data, quantity, to_int
from flashblocks.wire.jsonrpc import INVALID_PARAMS, SERVER_ERROR, RpcError

IMPERSONATED_MAX = 10_000
MINED_BLOCKS_MAX = 30
"""The most 2 s blocks that one call waits for. That is a minute, after which clients have timed out."""
BLOCK_S_MAX = 30.0
NONCES_MAX = 1_000
MINTER_ADDRESS = bytes.fromhex("de70000000000000000000000000000000000000")
"""The sender of deposits that mint ether, so that they raise no other account's nonce."""
BURN_ADDRESS = bytes.fromhex("000000000000000000000000000000000000dead")
MINTED_MAX_WEI = (1 << 128) - 1  # the largest `mint` that every client's deposit field can hold
DECIMAL = re.compile("[0-9]{1,78}")
PAY_GAS = 100_000
TRANSFER_GAS = 100_000


def _payout_init_code(account: bytes) -> bytes:
    """Return init code that sends its whole balance to the account without calling it: PUSH20, SELFDESTRUCT."""
    return b"\x73" + account + b"\xff"


class RpcDevelopment:
    """The development methods. As in anvil, amounts and counts may be hexadecimal quantities or numbers."""

    def __init__(
        self,
        follower: PreconfFollower,
        reads: RpcReads,
        injector: DepositInjector,
        operators: Operators,
        fork: ForkFile | None = None,
    ) -> None:
        self._follower = follower
        self._reads = reads
        self._injector = injector
        self._operators = operators
        self._fork = fork
        self._impersonated: dict[bytes, None] = {}
        self._auto_impersonate = False
        self._instance_id = "0x" + token_hex(32)
        self._head_changed = asyncio.Event()
        follower.listeners.append(self._on_update)

    def operator_methods(self) -> dict[str, Method]:
        """Return the handlers that modify state, by method name. Only operators may call them."""
        return _with_anvil_and_hardhat_prefixes(
            {
                "impersonateAccount": self.impersonate,
                "stopImpersonatingAccount": self.stop_impersonating,
                "autoImpersonateAccount": self.set_auto_impersonate,
                "setBalance": self.set_balance,
                "addBalance": self.add_balance,
                "setNonce": self.set_nonce,
            }
        )

    def methods(self) -> dict[str, Method]:
        """Return the handlers that any client may call, by method name."""
        both: dict[str, Method] = {
            "mine": self.mine,
            "metadata": self.metadata,
            "getAutomine": self.get_automine,
            "setLoggingEnabled": self.no_op,
        }
        unsupported = {name: _rejecting_method(name, reason) for name, reason in UNSUPPORTED_METHODS.items()}
        return {
            **unsupported,
            **_with_anvil_and_hardhat_prefixes(both),
            "anvil_nodeInfo": self.node_info,
            "evm_mine": self.evm_mine,
            "evm_setAutomine": self.set_automine,
            "web3_clientVersion": self.client_version,
        }

    # Impersonation

    def impersonated_accounts(self) -> list[str]:
        """Return the accounts that can send transactions without a key."""
        return [data(account) for account in self._impersonated]

    def can_impersonate(self, account: bytes) -> bool:
        """Return whether the caller is an operator and may send unsigned transactions from the account."""
        return (self._auto_impersonate or account in self._impersonated) and self._operators.include_caller()

    async def send_impersonated(self, filled: FilledTransaction) -> str:
        """Send an impersonated account's transaction as a deposit, and return its hash once it has a receipt."""
        fields = filled.fields
        (tx_hash,) = await self._injector.inject(
            Deposit(
                sender=filled.sender,
                to=fields.get("to"),
                value=fields.get("value", 0),
                gas=fields["gas_limit"],
                data=fields.get("data", b""),
            )
        )
        return tx_hash

    async def impersonate(self, account: Any) -> None:
        """Allow `eth_sendTransaction` to send from this account without its key."""
        self._impersonated[parse_address(account)] = None
        if len(self._impersonated) > IMPERSONATED_MAX:
            del self._impersonated[next(iter(self._impersonated))]

    async def stop_impersonating(self, account: Any) -> None:
        """Stop impersonating this account."""
        self._impersonated.pop(parse_address(account), None)

    async def set_auto_impersonate(self, on: Any) -> None:
        """Enable or disable impersonation of every account. Individually impersonated accounts are unaffected."""
        self._auto_impersonate = on is True

    # Balances and nonces

    async def set_balance(self, account: Any, wei: Any) -> None:
        """Set a balance by minting the shortfall, or by burning the excess with a deposit from the account itself."""
        wanted = parse_quantity(wei, "balance")
        current = to_int(await self._reads.balance(account, "pending"))
        if wanted > current:
            await self._mint(parse_address(account), wanted - current)
        elif wanted < current:
            await self._injector.inject(
                Deposit(sender=parse_address(account), to=BURN_ADDRESS, value=current - wanted, gas=TRANSFER_GAS)
            )

    async def add_balance(self, account: Any, wei: Any) -> None:
        """Mint `wei` and add it to the account's balance."""
        await self._mint(parse_address(account), parse_quantity(wei, "balance"))

    async def _mint(self, account: bytes, wei: int) -> None:
        if wei > MINTED_MAX_WEI:
            raise RpcError(INVALID_PARAMS, "a deposit cannot mint 2^128 wei or more")
        await self._injector.inject(
            Deposit(sender=MINTER_ADDRESS, to=None, mint=wei, value=wei, gas=PAY_GAS, data=_payout_init_code(account))
        )

    async def set_nonce(self, account: Any, nonce: Any) -> None:
        """Raise the account's nonce by injecting no-op deposits from it."""
        missing = parse_quantity(nonce, "nonce") - to_int(await self._reads.nonce(account, "pending"))
        if missing < 0:
            raise RpcError(SERVER_ERROR, f"a nonce cannot be lowered; {UNSUPPORTED_METHODS['anvil_setCode']}")
        if missing > NONCES_MAX:
            raise RpcError(
                SERVER_ERROR, f"a nonce can be raised by at most {NONCES_MAX} per call: each step is a transaction"
            )
        if missing:
            await self._injector.inject(*[Deposit(sender=parse_address(account), to=BURN_ADDRESS)] * missing)

    # Blocks

    async def mine(self, blocks: Any = 1, interval: Any = None) -> None:
        """Wait until `blocks` more blocks are sealed."""
        if interval is not None and parse_quantity(interval, "interval"):
            raise RpcError(SERVER_ERROR, UNSUPPORTED_METHODS["evm_increaseTime"])
        count = 1 if blocks is None else parse_quantity(blocks, "blocks")
        head = self._follower.chain.head
        limit = MINED_BLOCKS_MAX * (BLOCKS_IN_TWO_SECONDS if block_time_ms(head) is not None else 1)
        if count > limit:
            raise RpcError(
                SERVER_ERROR, f"at most {limit} blocks at a time: {UNSUPPORTED_METHODS['evm_setIntervalMining']}"
            )
        wanted = head.number + count
        try:
            while self._follower.chain.head.number < wanted:
                self._head_changed.clear()
                async with asyncio.timeout(BLOCK_S_MAX):
                    await self._head_changed.wait()
        except TimeoutError:
            raise RpcError(
                SERVER_ERROR, "timed out waiting for a block; check the cluster with: flashblocks status"
            ) from None

    async def evm_mine(self, options: Any = None) -> str:
        """Wait for one block, or for `options["blocks"]` blocks. A timestamp option is rejected."""
        fields = options if isinstance(options, dict) else {"timestamp": options}
        await self.mine(fields.get("blocks"), fields.get("timestamp"))
        return "0x0"

    async def get_automine(self) -> bool:
        """Return True: transactions are always included in a flashblock without a call to mine."""
        return True

    async def set_automine(self, on: Any) -> bool:
        """Accept a request to enable automine, and reject one to disable it."""
        if on is not True:
            raise RpcError(SERVER_ERROR, UNSUPPORTED_METHODS["evm_setIntervalMining"])
        return True

    async def no_op(self, *_: Any) -> None:
        """Accept the call and do nothing."""

    # Node metadata

    async def client_version(self) -> str:
        """web3_clientVersion. Hardhat's helpers require a name that starts with `anvil` or `hardhat`."""
        return f"anvil-compatible/flashblocks/v{package_version()}"

    async def metadata(self) -> dict[str, Any]:
        """anvil_metadata, hardhat_metadata."""
        head = self._follower.chain.head
        return {
            "clientVersion": await self.client_version(),
            "chainId": self._follower.chain.spec.chain_id,
            "instanceId": self._instance_id,
            "latestBlockNumber": head.number,
            "latestBlockHash": data(head.hash),
            "snapshots": {},
            **self._forked_network(),
        }

    def _forked_network(self) -> dict[str, Any]:
        fork = self._fork
        if fork is None:
            return {}
        return {
            "forkedNetwork": {
                "chainId": fork.chain_id,
                "forkBlockNumber": fork.number,
                "forkBlockHash": data(fork.hash),
            }
        }

    async def node_info(self) -> dict[str, Any]:
        """anvil_nodeInfo. Foundry reads `network` to enable support for deposit transactions."""
        chain = self._follower.chain
        fork = self._fork
        head = chain.head
        return {
            "currentBlockNumber": head.number,
            "currentBlockTimestamp": head.header.timestamp,
            "currentBlockHash": data(head.hash),
            "hardFork": chain.spec.rules(head.header.timestamp).name,
            "transactionOrder": "fees",
            "environment": {
                "baseFee": quantity(head.header.base_fee_per_gas),
                "chainId": chain.spec.chain_id,
                "gasLimit": quantity(head.header.gas_limit),
                "gasPrice": await self._reads.gas_price(),
            },
            "forkConfig": {
                "forkUrl": next(iter(display_names(fork.urls)), None) if fork else None,
                "forkBlockNumber": fork.number if fork else None,
                "forkRetryBackoff": None,
            },
            "network": "optimism",
        }

    def _on_update(self, update: ChainUpdate) -> None:
        if isinstance(update, HeadChanged):
            self._head_changed.set()


def _with_anvil_and_hardhat_prefixes(methods: dict[str, Method]) -> dict[str, Method]:
    return {f"{prefix}_{name}": method for prefix in ("anvil", "hardhat") for name, method in methods.items()}


def _rejecting_method(name: str, reason: str) -> Callable[..., Any]:
    async def reject(*_: Any) -> NoReturn:
        raise RpcError(SERVER_ERROR, f"{name}: {reason}")

    return reject


def parse_quantity(value: Any, name: str) -> int:
    """Parse a quantity, also from a JSON number or a decimal string, which Hardhat and ethers sometimes send."""
    if isinstance(value, str) and DECIMAL.fullmatch(value):
        return int(value)
    if isinstance(value, bool):
        raise RpcError(INVALID_PARAMS, f"{name}: expected a quantity")
    return to_int(value, name)
