import pytest

from flashblocks.execution.primitives.transaction import decode_transaction
from flashblocks.wire.base_time import (
    BlockSchedule,
    block_timestamp_ms,
    encode_base_time,
    is_muted_empty_block,
    read_millis_part,
)
from flashblocks.wire.keccak import keccak256
from flashblocks.wire.seal_request import ON_DEMAND_PREFIX

# A recorded proof fixture from base/base, chain 999999999: block, millisecond part, source hash, transaction hash.
OFFICIAL = [
    (2, 0, "002c6109309955fa0a804192573fbb620035638bfc135b9190bc5f3dd964498a",
     "353a200e0bd85632062ac2cbc476d37570e69dd7b0433e1eee74fd3a620eab4f"),
    (3, 200, "1ad4ef655c527f07678b9b8a465b2fca1ebbfc4a7d3dec72485f547f49fce2a8",
     "561dcc5a66b9719ee7faccca6d7a9789148fd3ffdafa33c8d3b9468be7122f99"),
    (4, 400, "ea2c84bc64dc6b971c5eb945c1fa8ebfd4b7ef4bfa161b973a267f8e9b811c70",
     "997ef77aeeee4a7da2f4dbd0ab66ce209cc7b0ac25dc6761f61ca8fa8c4c1006"),
    (5, 600, "0be585d024fa4b6ffc196ed358916dbd4969df14fa53f8aae2d05134b8aee70f",
     "b836423a192f9e7cf619cfd4a0bc612ead748e1681c38a7c02e601a7e8f2ca0b"),
    (6, 800, "030b4b361f8d483df43821d49b773fbe9743fc895c2ed9e62e7d0c9087c14868",
     "88315dda0b895d0dbe7d1cd21d9543197557f13a46cec3b1b8d172c8db2ee3a4"),
    (7, 0, "2d7c93d7a1a599ef29848393a32ed836fdcb64441c082a4489ee96becef46e26",
     "0bf5ca38e7fc0ef977eaff6b931e62a0886f6564bb6f9de513adbee3fc69c02f"),
]  # fmt: skip
BLOCK_3 = (
    "7ef877a01ad4ef655c527f07678b9b8a465b2fca1ebbfc4a7d3dec72485f547f49fce2a894deaddeaddeaddeaddeaddeaddeaddeaddead0001"
    "9442000000000000000000000000000000000000308080830f424080a486bdf394000000000000000000000000000000000000000000000000"
    "0000000000"
    "0000c8"
)
BASE_MAINNET = BlockSchedule(genesis_time=1_686_789_347, block_time_s=2, denim_time=1_793_901_600)


@pytest.mark.parametrize(("number", "part_ms", "source", "tx_hash"), OFFICIAL)
def test_deposit_matches_official_vectors(number, part_ms, source, tx_hash):
    raw = encode_base_time(number, part_ms)
    assert keccak256(raw).hex() == tx_hash
    assert decode_transaction(raw).is_deposit
    assert raw[4:36].hex() == source


def test_block_3_deposit_matches_golden_bytes():
    assert encode_base_time(3, 200).hex() == BLOCK_3


def test_deposit_matches_second_denim_block_of_base_mainnet():
    assert keccak256(encode_base_time(53_556_128, 200)).hex() == (
        "307d72aaea9895b2516bea6bff3a96dfe1e579e38670dd4ccf55a25ba6fe158a"
    )


def test_block_time_is_read_from_transactions():
    first = b"\x7e" + bytes(100)
    assert read_millis_part([first]) is None
    assert read_millis_part([first, first]) is None
    assert read_millis_part([first, encode_base_time(9, 0)]) == 0
    assert block_timestamp_ms(42, [first, encode_base_time(9, 200)]) == 42_200
    assert block_timestamp_ms(42, [first]) == 42_000


def test_one_empty_block_per_two_seconds_is_not_muted():
    first = b"\x7e" + bytes(100)
    of_a_user = b"\x02" + bytes(100)
    empty = [first, encode_base_time(9, 200)]
    assert [number for number in range(25) if not is_muted_empty_block(number, empty)] == [0, 10, 20]
    assert not is_muted_empty_block(9, [*empty, of_a_user])
    assert not is_muted_empty_block(9, [first])
    assert is_muted_empty_block(9, [first], ON_DEMAND_PREFIX + bytes(24))


@pytest.mark.parametrize("genesis_number", [0, 100])
def test_first_denim_block_follows_parent_by_old_block_time(genesis_number):
    schedule = BlockSchedule(genesis_time=10, block_time_s=2, denim_time=15, genesis_number=genesis_number)
    assert schedule.first_denim_number == genesis_number + 3
    times_ms = [schedule.time_ms(genesis_number + number) for number in range(13)]
    assert times_ms[:5] == [10_000, 12_000, 14_000, 16_000, 16_200]
    in_second = {s: [n for n, time_ms in enumerate(times_ms) if time_ms // 1000 == s] for s in range(12, 18)}
    assert in_second == {12: [1], 13: [], 14: [2], 15: [], 16: [3, 4, 5, 6, 7], 17: [8, 9, 10, 11, 12]}


def test_schedule_matches_base_mainnet():
    assert BASE_MAINNET.first_denim_number == 53_556_127
    due_ms = {
        53_556_126: 1_793_901_599_000,
        53_556_127: 1_793_901_601_000,
        53_556_128: 1_793_901_601_200,
        53_556_131: 1_793_901_601_800,
        53_556_132: 1_793_901_602_000,
        53_897_014: 1_793_969_778_400,
        58_978_574: 1_794_986_090_400,
    }
    assert {number: BASE_MAINNET.time_ms(number) for number in due_ms} == due_ms


def test_schedule_matches_base_sepolia():
    sepolia = BlockSchedule(genesis_time=1_695_768_288, block_time_s=2, denim_time=1_792_605_600)
    assert sepolia.time_ms(56_060_011) == 0x1A1BAB64998


def test_denim_at_genesis_gives_200_ms_blocks_from_the_start():
    for denim_time in (0, 7, 10):
        schedule = BlockSchedule(genesis_time=10, block_time_s=2, denim_time=denim_time)
        assert schedule.first_denim_number == 0
        assert [schedule.time_ms(number) for number in (0, 1, 5)] == [10_000, 10_200, 11_000]


def test_chain_without_denim_keeps_its_block_time():
    schedule = BlockSchedule(genesis_time=10, block_time_s=2, denim_time=None)
    assert schedule.first_denim_number is None
    assert schedule.time_ms(1_000_000) == 2_000_010_000
