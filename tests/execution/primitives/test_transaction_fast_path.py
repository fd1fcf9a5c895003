"""The fast path for common transactions gives the same results as the general decoder, for valid and invalid input."""

import random
from unittest.mock import patch

import msgspec
import pytest

from flashblocks.execution.accounts import TEST_ACCOUNTS
from flashblocks.execution.errors import InvalidTransaction
from flashblocks.execution.primitives import transaction
from flashblocks.execution.primitives.rlp import decode_list, encode, wrap_list
from flashblocks.execution.primitives.signing import sign_transaction

NUMBERS = (0, 1, 10, 127, 128, 255, 256, 2**56, 2**64 - 1)
BYTES = (0, 1, 0x7F, 0x80, 0x81, 0x82, 0x89, 0x94, 0xA0, 0xB7, 0xB8, 0xB9, 0xC0, 0xC1, 0xF8, 0xF9, 0xFF)
FIELDS = ("chain_id", "nonce", "value", "gas_limit", "max_fee_per_gas", "max_priority_fee_per_gas")


def decode_or_error(raw):
    try:
        return msgspec.structs.astuple(transaction.decode_transaction(raw))
    except InvalidTransaction as error:
        return str(error)


def mutations(raw):
    for at in range(len(raw)):
        yield raw[:at]
        yield from (raw[:at] + bytes([byte]) + raw[at + 1 :] for byte in BYTES)
    fields = [encode(each) for each in decode_list(raw[1:])]
    others = (b"", b"\0", b"\x81\x05", b"\x82\0\x80", b"\x80\x80", b"\xb8\x01\xff", b"\xc0", encode(b"\1" * 9))
    for at in range(len(fields)):
        yield from (b"\2" + wrap_list(b"".join([*fields[:at], other, *fields[at + 1 :]])) for other in others)


@pytest.mark.parametrize("data", [b"", b"\0", b"\x7f", b"\x80", b"\n" * 55, b"\xc0" * 56, bytes(300)], ids=len)
def test_fast_path_matches_general_decoder(data):
    rng = random.Random(data)
    good = [
        sign_transaction(
            TEST_ACCOUNTS[0].private_key, to=bytes(20), data=data, **{name: rng.choice(NUMBERS) for name in FIELDS}
        )
        for _ in range(40)
    ]
    fast = [raw for raw in good if transaction._decode_fast_path(raw) is not None]
    assert len(fast) > 35, "all but those with a short r or s"
    raws = [*good, *mutations(fast[0])]
    with patch.object(transaction, "_decode_fast_path", lambda raw: None):
        expected = [decode_or_error(raw) for raw in raws]
    assert [decode_or_error(raw) for raw in raws] == expected
