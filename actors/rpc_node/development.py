"""`anvil_…`, `hardhat_…` and `evm_…` as far as a chain can honour them that five clients execute by OP's rules.

Being somebody else, and balances and nonces at will, are deposits in the next block: every client has them, nothing is
changed behind a block's back. What cannot be had so is refused with the way out (`flashblocks.rpc_node.refusals`).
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
from flashblocks.actors.links.jsonrpc.caller import CALLER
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
"""Blocks of two seconds that one call waits for: a minute, after which clients have hung up."""
BLOCK_S_MAX = 30.0
NONCES_MAX = 1_000
MINTER_ADDRESS = bytes.fromhex("de70000000000000000000000000000000000000")
"""Whose deposits create ether: its nonce alone counts them."""
BURN_ADDRESS = bytes.fromhex("000000000000000000000000000000000000dead")
MINTED_MAX_WEI = (1 << 128) - 1  # as much as the field holds in every client
DECIMAL = re.compile("[0-9]{1,78}")
PAY_GAS = 100_000
TRANSFER_GAS = 100_000


def _payout_init_code(account: bytes) -> bytes:
    """Init code that gives all it was sent to the account, without a call: PUSH20 account, SELFDESTRUCT."""
    return b"\x73" + account + b"\xff"


class RpcDevelopment:
    """The methods. Amounts and counts come as hexadecimal quantities or numbers, as anvil takes them."""

    def __init__(
        self, follower: PreconfFollower, reads: RpcReads, injector: DepositInjector, fork: ForkFile | None = None
    ) -> None:
        self._follower, self._reads, self._injector, self._fork = follower, reads, injector, fork
        self._impersonated: dict[bytes, None] = {}
        self._auto_impersonate = False
        self._instance_id = "0x" + token_hex(32)
        self._head_changed = asyncio.Event()
        follower.listeners.append(self._on_update)

    def operator_methods(self) -> dict[str, Method]:
        """Those that change something: not for everybody who reaches the port."""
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
        """The others: name → coroutine, as `RpcServer` takes them."""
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

    # Being somebody else

    def impersonated_accounts(self) -> list[str]:
        """Accounts that may be used without a key."""
        return [data(account) for account in self._impersonated]

    def can_impersonate(self, account: bytes) -> bool:
        """Whether transactions from it need no signature, where a program of this machine asks."""
        return CALLER.get().is_local and (self._auto_impersonate or account in self._impersonated)

    async def send_impersonated(self, filled: FilledTransaction) -> str:
        """A transaction of an impersonated account; its hash, when its receipt is there."""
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
        """Let `eth_sendTransaction` send from this account."""
        self._impersonated[parse_address(account)] = None
        if len(self._impersonated) > IMPERSONATED_MAX:
            del self._impersonated[next(iter(self._impersonated))]

    async def stop_impersonating(self, account: Any) -> None:
        """No more."""
        self._impersonated.pop(parse_address(account), None)

    async def set_auto_impersonate(self, on: Any) -> None:
        """Let it send from every account, or only from those named."""
        self._auto_impersonate = on is True

    # Balances and nonces

    async def set_balance(self, account: Any, wei: Any) -> None:
        """As much as that: more is minted, what is too much is burnt, with a transaction of the account's own."""
        wanted = _parse_quantity(wei, "balance")
        current = to_int(await self._reads.balance(account, "pending"))
        if wanted > current:
            await self._mint(parse_address(account), wanted - current)
        elif wanted < current:
            await self._injector.inject(
                Deposit(sender=parse_address(account), to=BURN_ADDRESS, value=current - wanted, gas=TRANSFER_GAS)
            )

    async def add_balance(self, account: Any, wei: Any) -> None:
        """So much more."""
        await self._mint(parse_address(account), _parse_quantity(wei, "balance"))

    async def _mint(self, account: bytes, wei: int) -> None:
        if wei > MINTED_MAX_WEI:
            raise RpcError(INVALID_PARAMS, "no deposit brings 2^128 wei or more")
        await self._injector.inject(
            Deposit(sender=MINTER_ADDRESS, to=None, mint=wei, value=wei, gas=PAY_GAS, data=_payout_init_code(account))
        )

    async def set_nonce(self, account: Any, nonce: Any) -> None:
        """Raise it, by transactions of the account that do nothing."""
        missing = _parse_quantity(nonce, "nonce") - to_int(await self._reads.nonce(account, "pending"))
        if missing < 0:
            raise RpcError(SERVER_ERROR, f"a nonce never falls; {UNSUPPORTED_METHODS['anvil_setCode']}")
        if missing > NONCES_MAX:
            raise RpcError(SERVER_ERROR, f"at most {NONCES_MAX} at a time: each is a transaction")
        if missing:
            await self._injector.inject(*[Deposit(sender=parse_address(account), to=BURN_ADDRESS)] * missing)

    # Blocks

    async def mine(self, blocks: Any = 1, interval: Any = None) -> None:
        """Answer when so many more blocks are sealed."""
        if interval is not None and _parse_quantity(interval, "interval"):
            raise RpcError(SERVER_ERROR, UNSUPPORTED_METHODS["evm_increaseTime"])
        count = 1 if blocks is None else _parse_quantity(blocks, "blocks")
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
                await asyncio.wait_for(self._head_changed.wait(), BLOCK_S_MAX)
        except TimeoutError:
            raise RpcError(SERVER_ERROR, "no block comes; see: flashblocks status") from None

    async def evm_mine(self, options: Any = None) -> str:
        """One more block, or so many as `{blocks}` says; never with a time of the caller's."""
        fields = options if isinstance(options, dict) else {"timestamp": options}
        await self.mine(fields.get("blocks"), fields.get("timestamp"))
        return "0x0"

    async def get_automine(self) -> bool:
        """Yes: a transaction is in a flashblock without being asked for."""
        return True

    async def set_automine(self, on: Any) -> bool:
        """It is on, and stays so."""
        if on is not True:
            raise RpcError(SERVER_ERROR, UNSUPPORTED_METHODS["evm_setIntervalMining"])
        return True

    async def no_op(self, *_: Any) -> None:
        """Accepted, without an effect."""

    # Who we are

    async def client_version(self) -> str:
        """web3_clientVersion. Hardhat's helpers speak to nobody whose name does not begin with `anvil` or `hardhat`."""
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
        """anvil_nodeInfo; Foundry reads `network` and then knows deposits."""
        chain, fork = self._follower.chain, self._fork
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


def _parse_quantity(value: Any, name: str) -> int:
    """A quantity; Hardhat and ethers write some as numbers, others in decimal."""
    if isinstance(value, str) and DECIMAL.fullmatch(value):
        return int(value)
    if isinstance(value, bool):
        raise RpcError(INVALID_PARAMS, f"{name}: expected a quantity")
    return to_int(value, name)
