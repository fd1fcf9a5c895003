"""Impersonation, and changes to balances and nonces by ordinary deposits, which every execution client accepts."""

from collections import deque
from typing import Any

from flashblocks.actors.execution.rpc.reads import RpcReads
from flashblocks.actors.links.jsonrpc.caller import CALLER
from flashblocks.actors.links.jsonrpc.operator_methods import Operators
from flashblocks.actors.links.jsonrpc.server import Method
from flashblocks.actors.rpc_node.anvil.arguments import parse_quantity
from flashblocks.actors.rpc_node.anvil.deposit_injector import Deposit, DepositInjector, TakeTime
from flashblocks.actors.rpc_node.transaction_filler import FilledTransaction
from flashblocks.execution.primitives.transaction import intrinsic_and_floor_gas
from flashblocks.execution.rpc.arguments import parse_address
from flashblocks.rpc_node.unsupported_methods import NONCE_TOO_LOW
from flashblocks.wire.bounded_dict import BoundedDict
from flashblocks.wire.hexadecimal import data, to_int
from flashblocks.wire.jsonrpc import INVALID_PARAMS, SERVER_ERROR, RpcError

IMPERSONATED_MAX = 10_000
SENT_HASHES_MAX = 1_000
FOUNDRY_USER_AGENT = "foundry"
NONCES_MAX = 1_000
MINTER_ADDRESS = bytes.fromhex("de70000000000000000000000000000000000000")
"""The sender of deposits that mint ether, so that they raise no other account's nonce."""
BURN_ADDRESS = bytes.fromhex("000000000000000000000000000000000000dead")
MINTED_MAX_WEI = (1 << 128) - 1  # the largest `mint` that every client's deposit field can hold
PAY_GAS = 100_000
TRANSFER_GAS = 100_000


def _payout_init_code(account: bytes) -> bytes:
    """Return init code that sends its whole balance to the account without calling it: PUSH20, SELFDESTRUCT."""
    return b"\x73" + account + b"\xff"


def _is_foundry() -> bool:
    return CALLER.get().user_agent.startswith(FOUNDRY_USER_AGENT)


class RpcAccounts:
    """The account methods. As in anvil, amounts may be hexadecimal quantities or numbers."""

    def __init__(self, reads: RpcReads, injector: DepositInjector, operators: Operators) -> None:
        self._reads = reads
        self._injector = injector
        self.operators = operators
        self._impersonated = BoundedDict[bytes, None](IMPERSONATED_MAX)
        self._auto_impersonate = False
        self._sent_by_foundry = deque[str](maxlen=SENT_HASHES_MAX)

    def operator_methods(self) -> dict[str, Method]:
        """Return the RPC handlers by method name."""
        return {
            "anvil_impersonateAccount": self.impersonate,
            "anvil_stopImpersonatingAccount": self.stop_impersonating,
            "anvil_autoImpersonateAccount": self.set_auto_impersonate,
            "anvil_setBalance": self.set_balance,
            "anvil_addBalance": self.add_balance,
            "anvil_setNonce": self.set_nonce,
        }

    # Impersonation

    def impersonated_accounts(self) -> list[str]:
        """Return the accounts that can send transactions without a key."""
        return [data(account) for account in self._impersonated]

    @property
    def impersonation(self) -> tuple[tuple[bytes, ...], bool]:
        """The impersonated accounts, and whether every other account is impersonated too."""
        return tuple(self._impersonated), self._auto_impersonate

    def restore_impersonation(self, accounts: tuple[bytes, ...], is_automatic: bool) -> None:
        """Go back to an earlier `impersonation`."""
        self._impersonated.clear()
        self._impersonated.update(dict.fromkeys(accounts))
        self._auto_impersonate = is_automatic

    def can_impersonate(self, account: bytes) -> bool:
        """Return whether the caller is an operator and may send unsigned transactions from the account."""
        return (self._auto_impersonate or account in self._impersonated) and self.operators.include_caller()

    async def check_impersonated(self, filled: FilledTransaction) -> None:
        """Raise RpcError for a transaction that a pool would reject, or that a deposit cannot stand for."""
        fields = filled.fields
        if fields.get("authorization_list"):
            text = "an impersonated account cannot send an authorizationList; send it from an account with a key"
            raise RpcError(INVALID_PARAMS, text)
        needed = max(intrinsic_and_floor_gas(fields.get("data", b""), fields.get("to") is None, (), 0))
        if fields["gas_limit"] < needed:
            raise RpcError(SERVER_ERROR, f"intrinsic gas too low: gas {fields['gas_limit']}, minimum needed {needed}")
        value = fields.get("value", 0)
        if value and (balance := to_int(await self._reads.balance(data(filled.sender), "pending"))) < value:
            text = f"insufficient funds for transfer: address {data(filled.sender)} have {balance} want {value}"
            raise RpcError(SERVER_ERROR, text)

    async def send_impersonated(self, filled: FilledTransaction, take_time: TakeTime | None = None) -> str:
        """Send a checked transaction as a deposit, and return its hash once it has a receipt."""
        fields = filled.fields
        (tx_hash,) = await self._injector.inject(
            Deposit(
                sender=filled.sender,
                to=fields.get("to"),
                value=fields.get("value", 0),
                gas=fields["gas_limit"],
                data=fields.get("data", b""),
            ),
            take_time=take_time,
        )
        if _is_foundry():
            self._sent_by_foundry.append(tx_hash)
        return tx_hash

    def wrap_methods(self, methods: dict[str, Method]) -> dict[str, Method]:
        """Give Foundry's impersonated transactions anvil's type in receipts: `cast send` cannot parse a deposit's."""

        async def receipt(tx_hash: Any) -> Any:
            found = await methods["eth_getTransactionReceipt"](tx_hash)
            is_own = found is not None and _is_foundry() and tx_hash in self._sent_by_foundry
            return {**found, "type": "0x2"} if is_own else found

        return {**methods, "eth_getTransactionReceipt": receipt}

    async def impersonate(self, account: Any) -> None:
        """Allow `eth_sendTransaction` to send from this account without its key."""
        self._impersonated[parse_address(account)] = None

    async def stop_impersonating(self, account: Any) -> None:
        """Stop impersonating this account."""
        self._impersonated.pop(parse_address(account), None)

    async def set_auto_impersonate(self, on: Any) -> None:
        """Enable or disable impersonation of every account. Individually impersonated accounts are unaffected."""
        if not isinstance(on, bool):
            raise RpcError(INVALID_PARAMS, "expected true or false")
        self._auto_impersonate = on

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
            raise RpcError(SERVER_ERROR, NONCE_TOO_LOW)
        if missing > NONCES_MAX:
            raise RpcError(
                SERVER_ERROR, f"a nonce can be raised by at most {NONCES_MAX} per call: each step is a transaction"
            )
        if missing:
            await self._injector.inject(*[Deposit(sender=parse_address(account), to=BURN_ADDRESS)] * missing)
