"""A minimal ERC-20 token in EVM assembly for load tests. It uses real storage and events and needs no compiler."""

from flashblocks.execution.evm.assembler import assemble, selector
from flashblocks.wire.keccak import keccak256

SUPPLY = 10**30
TRANSFER_GAS = 90_000
DEPLOY_GAS = 400_000


def runtime_code() -> bytes:
    """Return the token's runtime code, which implements `transfer`, `balanceOf`, `totalSupply` and `decimals`.

    Balances are a mapping in slot 0. Any other call reverts.
    """
    entries = {
        "transfer": "transfer(address,uint256)",
        "balance": "balanceOf(address)",
        "supply": "totalSupply()",
        "decimals": "decimals()",
    }
    dispatch = " ".join(f"dup1 0x{selector(name).hex()} eq @{label} jumpi" for label, name in entries.items())
    event = "0x" + keccak256(b"Transfer(address,address,uint256)").hex()
    # In `transfer`, the amount stays at the bottom of the stack while both balances are updated.
    return assemble(f"""
        push0 calldataload 224 shr {dispatch}
        fail: push0 push0 revert
        transfer: pop
          36 calldataload
          caller push0 mstore 64 push0 keccak256
          dup1 sload dup3 dup2 lt @fail jumpi
          dup3 swap1 sub swap1 sstore
          4 calldataload 96 shl 96 shr push0 mstore 64 push0 keccak256
          dup1 sload dup3 add swap1 sstore
          push0 mstore
          4 calldataload 96 shl 96 shr caller {event} 32 push0 log3
          1 @answer jump
        balance: pop
          4 calldataload 96 shl 96 shr push0 mstore 64 push0 keccak256 sload @answer jump
        supply: pop {SUPPLY} @answer jump
        decimals: pop 18 @answer jump
        answer: push0 mstore 32 push0 return
    """)


def deployment_code() -> bytes:
    """Return init code that credits the entire supply to the deployer and installs the token."""
    runtime = runtime_code()
    head = f"{SUPPLY} caller push0 mstore 64 push0 keccak256 sstore"
    length = f"0x{len(runtime):04x}"
    # The runtime code's offset is the length of the init code, which does not depend on the offset's value.
    before = len(assemble(f"{head} {length} 0x0000 push0 codecopy {length} push0 return"))
    return assemble(f"{head} {length} 0x{before:04x} push0 codecopy {length} push0 return") + runtime


def transfer_calldata(to: bytes, amount: int) -> bytes:
    """Return the calldata for ``transfer(to, amount)``."""
    return selector("transfer(address,uint256)") + to.rjust(32, b"\0") + amount.to_bytes(32, "big")
