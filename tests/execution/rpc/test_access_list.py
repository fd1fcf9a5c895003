"""eth_createAccessList lists the accesses at every call depth and reports the gas used with the list."""

from typing import Any

import pytest

from flashblocks.execution.accounts import TEST_ACCOUNTS
from flashblocks.execution.evm import backend
from flashblocks.execution.evm.assembler import assemble
from flashblocks.execution.rpc.access_list import create_access_list
from flashblocks.execution.rpc.calls import call
from flashblocks.execution.state.code import Code
from flashblocks.execution.state.world import Account
from tests.support.transactions import sign_authorization

pytestmark = pytest.mark.usefixtures("each_engine")

OUTER, INNER, READER, SENDER = (bytes([0x61 + n]) * 20 for n in range(4))

INNER_CODE = assemble("5 sload pop 6 sload pop push0 push0 revert")
OUTER_CODE = assemble(
    f"1 sload pop 2 1 sstore push0 push0 push0 push0 push0 0x{INNER.hex()} gas call pop "
    f"0x{READER.hex()} balance pop 0x04 balance pop stop"
)


def chain_with_code(new_chain: Any, code: bytes) -> Any:
    return new_chain(
        {
            OUTER: Account(1, 0, Code.from_bytes(code), None),
            INNER: Account(1, 0, Code.from_bytes(INNER_CODE), None),
            READER: Account(0, 5, Code.from_bytes(b""), None),
        }
    )


def test_lists_all_accesses_including_reverted_frames(new_chain: Any) -> None:
    chain = chain_with_code(new_chain, OUTER_CODE)
    result = create_access_list(chain.spec, chain.head, chain.state, sender=SENDER, to=OUTER)
    # The recipient is warm anyway and is listed only for its slots. The precompile is not listed.
    assert result.access_list == ((OUTER, (1,)), (INNER, (5, 6)), (READER, ()))
    assert result.error is None
    again = call(chain.spec, chain.head, chain.state, sender=SENDER, to=OUTER, access_list=result.access_list)
    assert again.gas_used == result.gas_used


def test_failing_call_returns_error_and_access_list(new_chain: Any) -> None:
    chain = chain_with_code(new_chain, OUTER_CODE)
    result = create_access_list(chain.spec, chain.head, chain.state, sender=SENDER, to=INNER)
    assert result.access_list == ((INNER, (5, 6)),)
    assert result.error == "execution reverted"


def test_iterates_until_access_list_is_stable(new_chain: Any) -> None:
    # Slot 9 is read only if slot 1 is warm. Without an access list, reading slot 1 costs 2,100 gas.
    code = assemble("gas 1 sload pop gas swap1 sub 1000 lt @end jumpi 9 sload pop end: stop")
    chain = chain_with_code(new_chain, code)
    result = create_access_list(chain.spec, chain.head, chain.state, sender=SENDER, to=OUTER)
    assert result.access_list == ((OUTER, (1, 9)),)


def test_keeps_supplied_access_list(new_chain: Any) -> None:
    chain = chain_with_code(new_chain, assemble("stop"))
    given = ((READER, (3,)),)
    result = create_access_list(chain.spec, chain.head, chain.state, sender=SENDER, to=OUTER, access_list=given)
    assert result.access_list == given


def test_lists_accesses_of_contract_creation(new_chain: Any) -> None:
    chain = chain_with_code(new_chain, OUTER_CODE)
    initcode = assemble(f"7 4 sstore 0x{INNER.hex()} extcodesize pop push0 push0 return")
    result = create_access_list(chain.spec, chain.head, chain.state, sender=SENDER, data=initcode)
    places = dict(result.access_list)
    assert places.pop(INNER) == ()
    assert list(places.values()) == [(4,)]  # the slots of the contract being created


def test_uses_the_interpreter_only_without_revm(new_chain: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    interpreted = []
    interpret = backend._interpret
    monkeypatch.setattr(backend, "_interpret", lambda *arguments: interpreted.append(1) or interpret(*arguments))
    chain = chain_with_code(new_chain, OUTER_CODE)
    create_access_list(chain.spec, chain.head, chain.state, sender=SENDER, to=OUTER)
    assert bool(interpreted) == (backend.selected_module() is None)


@pytest.mark.parametrize(("opcode", "owner"), [("staticcall", INNER), ("delegatecall", OUTER)])
def test_lists_cold_slots_for_which_a_call_lacks_gas(new_chain: Any, opcode: str, owner: bytes) -> None:
    """This is what EIP-2930 is for: with the list, the call succeeds."""
    chain = chain_with_code(new_chain, assemble(f"push0 push0 push0 push0 0x{INNER.hex()} 1000 {opcode}"))
    result = create_access_list(chain.spec, chain.head, chain.state, sender=SENDER, to=OUTER)
    assert dict(result.access_list) == {INNER: ()} | {owner: (5, 6)}


def test_lists_only_the_accounts_that_instructions_name(new_chain: Any) -> None:
    """As in geth, the fee recipient is listed, but no new contract, authority or target of a delegation."""
    authority = TEST_ACCOUNTS[1]
    call_authority = f"push0 push0 push0 push0 0x{authority.address.hex()} gas staticcall"
    chain = chain_with_code(new_chain, assemble(f"push0 push0 push0 create coinbase balance {call_authority}"))
    delegation = sign_authorization(authority.private_key, 0, READER, 0)
    result = create_access_list(
        chain.spec, chain.head, chain.state, sender=SENDER, to=OUTER, authorization_list=[delegation]
    )
    assert result.access_list == ((chain.head.fee_recipient, ()),)
