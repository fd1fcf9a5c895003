import orjson
import pytest
from msgspec.structs import replace

from flashblocks.websocket_proxy.filters import (
    SUBSTRING_SEARCH_ADDRESSES_MAX,
    TERMS_MAX,
    FlashblockIndex,
    InvalidFilter,
    parse_filter,
)
from flashblocks.wire.flashblock_json import decode_json

receiver, sender, emitter, absent = (bytes([n]) * 20 for n in (0xA1, 0xB2, 0xC3, 0xD4))
topic = b"\x01" * 32
other_topic = b"\x02" * 32


def flashblock(receipt):
    zero = "0x" + "00" * 32
    diff = {name: zero for name in ("state_root", "receipts_root", "block_hash", "withdrawals_root")}
    diff |= {"logs_bloom": "0x" + "00" * 256, "gas_used": "0x1", "transactions": ["0x02ff" + receiver.hex() + "00"]}
    balances = {"0x" + sender.hex(): "0x1"}
    metadata = {"block_number": 7, "new_account_balances": balances, "receipts": {"0x" + "11" * 32: receipt}}
    return decode_json(orjson.dumps({"payload_id": "0x" + "04" * 8, "index": 1, "diff": diff, "metadata": metadata}))


log = {"address": "0x" + emitter.hex(), "topics": ["0x" + topic.hex()], "data": "0x"}
current_receipt = {"type": "0x2", "status": "0x1", "cumulativeGasUsed": "0x1", "logs": [log]}
legacy_receipt = {"Eip1559": {"status": "0x1", "cumulativeGasUsed": "0x1", "logs": [log]}}


def query(addresses=(), topics=(), match=None):
    parameters = {
        "addresses": ",".join("0x" + address.hex() for address in addresses),
        "topics": ",".join("0x" + each.hex() for each in topics),
    }
    return parameters | ({"match": match} if match else {})


@pytest.mark.parametrize("receipt", [current_receipt, legacy_receipt])
@pytest.mark.parametrize(
    ("addresses", "topics", "match", "passes"),
    [
        ([sender], [], None, True),  # an account with a balance in the metadata
        ([emitter], [], None, True),  # the emitter of a log
        ([receiver], [], None, True),  # only in the bytes of a transaction
        ([absent], [], None, False),
        ([absent, sender], [], "any", True),
        ([absent, sender], [], "all", True),  # `all` needs one address, plus one topic if any are given
        ([absent, sender], [topic, other_topic], "all", True),
        ([sender, emitter, receiver], [topic], "all", True),
        ([], [topic], None, True),
        ([], [other_topic], None, False),
        ([absent], [topic], None, True),
        ([absent], [topic], "ALL", False),
        ([absent], [topic], "most", True),  # an unknown match means any
        ([sender], [other_topic], "all", False),
    ],
)
def test_filter_matches_addresses_and_topics(receipt, addresses, topics, match, passes):
    stream_filter = parse_filter(query(addresses, topics, match))
    assert stream_filter is not None
    assert stream_filter.matches(FlashblockIndex(flashblock(receipt))) is passes


def test_no_terms_is_no_filter():
    assert parse_filter({}) is None
    assert parse_filter({"addresses": "", "topics": " , ", "match": "all"}) is None


def test_terms_in_any_case_and_with_spaces():
    stream_filter = parse_filter({"addresses": " 0X" + sender.hex().upper() + " ,"})
    assert stream_filter is not None and stream_filter.addresses == {sender}


@pytest.mark.parametrize(
    "parameters",
    [
        {"addresses": "vitalik.eth"},
        {"addresses": "0x12"},
        {"topics": "0x" + "11" * 20},
        {"addresses": ",".join(["0x" + "11" * 20] * (TERMS_MAX + 1))},
    ],
)
def test_rejects_invalid_filter(parameters):
    with pytest.raises(InvalidFilter):
        parse_filter(parameters)


def test_terms_need_no_prefix():
    assert parse_filter({"addresses": sender.hex().upper()}).addresses == {sender}


def test_bulk_address_search_equals_individual_search():
    unrelated = [number.to_bytes(20, "big") for number in range(1, 300)]
    index = FlashblockIndex(flashblock(current_receipt))
    index.search_addresses([*unrelated, receiver, sender, emitter, absent])
    wanted = frozenset({*unrelated, receiver, sender, emitter, absent})
    assert index.matching_addresses(wanted) == {receiver, sender, emitter}
    assert FlashblockIndex(flashblock(current_receipt)).matching_addresses(frozenset({receiver, absent})) == {receiver}


@pytest.mark.parametrize("count", [2, SUBSTRING_SEARCH_ADDRESSES_MAX + 1])
def test_addresses_are_found_at_the_end_of_every_transaction(count):
    addresses = frozenset(b"\xee" + number.to_bytes(19) for number in range(count))
    sample = flashblock(current_receipt)
    diff = replace(sample.diff, transactions=tuple(b"\x02" + address for address in addresses))
    assert FlashblockIndex(replace(sample, diff=diff)).matching_addresses(addresses) == addresses
