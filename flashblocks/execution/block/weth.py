"""The WETH predeploy (0x4200…06), written in EVM assembly with Solidity's storage layout.

Scripts that set balances by slot rely on the layout: balances are the mapping at slot 0, allowances at slot 1.
"""

from flashblocks.execution.evm.assembler import assemble, dispatch, return_string
from flashblocks.execution.primitives.keccak import keccak256

TRANSFER_TOPIC, APPROVAL_TOPIC, DEPOSIT_TOPIC, WITHDRAWAL_TOPIC = (
    "0x" + keccak256(event.encode()).hex()
    for event in (
        "Transfer(address,address,uint256)",
        "Approval(address,address,uint256)",
        "Deposit(address,uint256)",
        "Withdrawal(address,uint256)",
    )
)
WITHDRAWAL_GAS = 2_300  # the stipend of Solidity's transfer()

_FUNCTIONS = {
    "name()": "name",
    "symbol()": "symbol",
    "decimals()": "decimals",
    "totalSupply()": "total_supply",
    "balanceOf(address)": "balance_of",
    "allowance(address,address)": "allowance",
    "approve(address,uint256)": "approve",
    "transfer(address,uint256)": "transfer",
    "transferFrom(address,address,uint256)": "transfer_from",
    "withdraw(uint256)": "withdraw",
}

_NONPAYABLE = "callvalue @reject jumpi"  # revert if the call carries ether
# The first two arguments, as addresses.
_ADDRESS_ARG_1, _ADDRESS_ARG_2 = (f"{at} calldataload 96 shl 96 shr" for at in (4, 36))


def weth_code() -> bytes:
    """Return the bytecode of WETH. A plain ether transfer or a call to an unknown function is a deposit."""
    return assemble(
        f"""
        {dispatch(_FUNCTIONS)}
        callvalue @deposited caller @balance_slot jump
        deposited:                          ; (amount, slot)
            dup1 sload dup3 add swap1 sstore
            push0 mstore caller {DEPOSIT_TOPIC} 32 push0 log2 stop

        name: {_NONPAYABLE} {return_string("Wrapped Ether")}
        symbol: {_NONPAYABLE} {return_string("WETH")}
        decimals: {_NONPAYABLE} 18 @return_word jump
        total_supply: {_NONPAYABLE} selfbalance @return_word jump
        balance_of: {_NONPAYABLE} @read {_ADDRESS_ARG_1} @balance_slot jump
        allowance: {_NONPAYABLE} @read {_ADDRESS_ARG_1} {_ADDRESS_ARG_2} @allowance_slot jump
        read: sload
        return_word: push0 mstore 32 push0 return
        reject: push0 push0 revert

        balance_slot:                       ; (return address, account) -> slot
            push0 mstore push0 32 mstore 64 push0 keccak256 swap1 jump
        allowance_slot:                     ; (return address, owner, spender) -> slot
            swap1 push0 mstore 1 32 mstore 64 push0 keccak256 32 mstore push0 mstore
            64 push0 keccak256 swap1 jump

        approve:
            {_NONPAYABLE} 36 calldataload @approved caller {_ADDRESS_ARG_1} @allowance_slot jump
        approved:                           ; (amount, slot)
            dup2 swap1 sstore
            push0 mstore {_ADDRESS_ARG_1} caller {APPROVAL_TOPIC} 32 push0 log3
            1 @return_word jump

        transfer:
            {_NONPAYABLE} 36 calldataload {_ADDRESS_ARG_1} caller @move jump
        transfer_from:
            {_NONPAYABLE} 68 calldataload {_ADDRESS_ARG_2} {_ADDRESS_ARG_1}      ; (amount, to, from)
            dup1 caller eq @move jumpi
            @allowed dup2 caller @allowance_slot jump
        allowed:                            ; (amount, to, from, slot)
            dup1 sload dup1 not iszero @unlimited jumpi
            dup1 dup6 gt @reject jumpi
            dup5 swap1 sub swap1 sstore @move jump
        unlimited:
            pop pop

        move:                               ; (amount, to, from)
            @debit dup2 @balance_slot jump
        debit:                              ; (amount, to, from, slot)
            dup1 sload dup1 dup6 gt @reject jumpi
            dup5 swap1 sub swap1 sstore
            @credit dup3 @balance_slot jump
        credit:
            dup1 sload dup5 add swap1 sstore
            dup3 push0 mstore {TRANSFER_TOPIC} 32 push0 log3
            1 @return_word jump

        withdraw:
            {_NONPAYABLE} 4 calldataload @withdrawn caller @balance_slot jump
        withdrawn:                          ; (amount, slot)
            dup1 sload dup1 dup4 gt @reject jumpi
            dup3 swap1 sub swap1 sstore
            push0 push0 push0 push0 dup5 caller
            dup2 iszero {WITHDRAWAL_GAS} mul call iszero @reject jumpi
            push0 mstore caller {WITHDRAWAL_TOPIC} 32 push0 log2 stop
        """
    )
