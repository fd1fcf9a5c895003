"""Denim: five blocks per second, each with its milliseconds in its second transaction."""

import msgspec
import pytest

from flashblocks.execution.block.base_time import IMPLEMENTATION, IMPLEMENTATION_SLOT, PROXY_ADMIN
from flashblocks.execution.block.fees import next_base_fee
from flashblocks.execution.block.genesis import default_genesis, load_genesis
from flashblocks.execution.block.genesis_files import with_upgrades
from flashblocks.execution.block.import_block import check_header, execute_block
from flashblocks.execution.block.open_block import OpenBlock
from flashblocks.execution.chain_spec import ChainSpec
from flashblocks.execution.errors import InvalidAttributes, InvalidBlock, InvalidTransaction
from flashblocks.execution.primitives.header import Header
from flashblocks.execution.primitives.signing import sign_transaction
from flashblocks.execution.primitives.transaction import encode_deposit
from flashblocks.execution.rpc.calls import call
from flashblocks.wire.base_time import BASE_TIME_PREDEPLOY, SET_MILLIS_PART_SELECTOR, encode_base_time

# The second and third Denim blocks of Base mainnet, 53556128 and 53556129, as read from the chain by a third party.
SECOND_HEADER = (
    "f9027aa04d6e0365e731c8251893aa0ec6092c78c930475fd46d019832ef80b8c2622d4ca01dcc4de8dec75d7aab85b567b6ccd41ad3"
    "12451b948a7413f0a142fd40d49347944200000000000000000000000000000000000011a0db64b157f6e0f00502c861bd0643c3a14d"
    "8f39c7392b2d33ba414c74b20aa44ba0c5c55adea4c9f94990db24a517541ccfe0b3e4ee813a054871e4c0cc3ee8e77fa0838be6f1c1"
    "3af3bd895d18f1d0872c190d886f4959013272274ae2a907e8ace1b9010015f5d66f3f63fef9d7e97279ef1abdaefdfcce616ef774d1"
    "bbf6fcd777b46f337c284fdfb767e1372f3fdbd1c1d6be3c7f7abfd57e277b88eb3357bff8fc76c7d7ddffe3a5ffaf6abd67b5bde6df"
    "e6fb96c77839597dfbff83f2efbbbe6e7d46eddfed21fbce78e09f3e58556c2d3a31fb8358cfb3fd27e2d7e6c6d72dff66d75efc67dd"
    "7dc37abfe72aff7be17ce5f57dd79bfbbc2dfa3bfb5ef4d7bdfbb498fbea17bfdafb0ccae7f4f70eda2cb38cff1c5fa607b54dafd9ff"
    "de097c2dd393ff13df3a4c9fcfebff737eb471ef995f4fed1ef2d5ef633edaa313d39d7bfff4ffdaafc7e7972482b7ef647b72dbbfee"
    "a6f7bffafbe7bad9ffbaffffc51f3fff8084033133a08402625a008402560077846aecc4219101000003e80000000500000000004c4b"
    "40a04d0d8fef3679b46f516e270947010608092c44888740953d02b08834469a9c97880000000000000000834c6c3fa0a545e5726adf"
    "2c28450e2a148edfcba43f0055b9f82ffbe8ea09bca498594344837e4c3880a0b88a354802177f44905035681f416f2f74d27ced0243"
    "604b13dbc22078e43585a0e3b0c44298fc1c149afbf4c8996fb92427ae41e4649b934ca495991b7852b855"
)
THIRD_HEADER = (
    "f90279a038545a3278830be3358b1bacf7f85bbc05e2c4d408fcab613e20a07f8e0ca8bba01dcc4de8dec75d7aab85b567b6ccd41ad3"
    "12451b948a7413f0a142fd40d49347944200000000000000000000000000000000000011a038864a699dce768060e45a372ce3790886"
    "a86ad140582160fc398431667f9d7ea0a4e5c92355fe453a58ef91bae4577d7ea13020a6004fddbebf0966d58dbda6c2a08cf89455b6"
    "5cdbd2a5ee1e66455a9c68130fafa10eb563baad62224094f1ad0db901004401160001000421000110044208802008068400000c0000"
    "100410001010002928200401104045020500c29080001400028450542000200026200e82016550c802042a02440c2548500004084201"
    "a04500000001000d70900010304090410200a0800004422804200400001001526a10810012020904021080006292200a008212091034"
    "08000182c040800231a00000840080000420480001001004100000040208050002480000268011000200c000640304820221880c0007"
    "90408806009008000a02209384735d6088200028000004c4800410000001800201001204600800100c208406000031080500130a6090"
    "044122220081400150004042021002288084033133a18402625a00836188a0846aecc4219101000003e80000000500000000004c4b40"
    "a04d0d8fef3679b46f516e270947010608092c44888740953d02b08834469a9c97880000000000000000834cb886a0a545e5726adf2c"
    "28450e2a148edfcba43f0055b9f82ffbe8ea09bca498594344830ce48480a0b88a354802177f44905035681f416f2f74d27ced024360"
    "4b13dbc22078e43585a0e3b0c44298fc1c149afbf4c8996fb92427ae41e4649b934ca495991b7852b855"
)
SECOND_HASH = "38545a3278830be3358b1bacf7f85bbc05e2c4d408fcab613e20a07f8e0ca8bb"
THIRD_HASH = "90003f08028aa51c2691f00f963985d37568b8fd6dfb103b7527a5c97dcfe51b"
BASE_MAINNET = ChainSpec.with_times(8453, {})
DEPOSITOR = bytes.fromhex("deaddeaddeaddeaddeaddeaddeaddeaddead0001")


def test_decodes_and_validates_consecutive_base_mainnet_headers():
    second, third = (Header.from_rlp(bytes.fromhex(each)) for each in (SECOND_HEADER, THIRD_HEADER))
    assert (second.hash.hex(), third.hash.hex()) == (SECOND_HASH, THIRD_HASH)
    assert second.rlp().hex() == SECOND_HEADER
    assert second.timestamp == third.timestamp == 0x6AECC421
    assert (second.prev_randao, second.parent_beacon_root) == (third.prev_randao, third.parent_beacon_root)
    check_header(BASE_MAINNET, second, third)


def test_base_fees_of_base_mainnets_first_blocks():
    second = Header.from_rlp(bytes.fromhex(SECOND_HEADER))
    first = msgspec.structs.replace(second, base_fee_per_gas=0x4C4B40, gas_used=0x1485136, blob_gas_used=0x1EE148)
    assert next_base_fee(BASE_MAINNET, first) == second.base_fee_per_gas == 0x4C6C3F
    assert next_base_fee(BASE_MAINNET, second) == 0x4CB886


def test_equal_timestamps_require_denim():
    second, third = (Header.from_rlp(bytes.fromhex(each)) for each in (SECOND_HEADER, THIRD_HEADER))
    before = msgspec.structs.replace(BASE_MAINNET, denim_time=None)
    with pytest.raises(InvalidBlock, match="not after the parent"):
        check_header(before, second, third)


class DenimChain:
    """A Denim test chain. Each block is built, validated again through block import, and appended."""

    def __init__(self, chain, **genesis):
        self.chain = chain
        self.time_ms = chain.head.timestamp * 1000
        chain.spec, block, chain.state = load_genesis(
            default_genesis(timestamp=chain.head.timestamp, jovian_time=0, karst_time=0, **genesis)
        )
        chain.head = block.header

    def open_block(self, time_ms, second=None, more=()):
        number = self.chain.head.number + 1
        time_deposit = encode_base_time(number, time_ms % 1000) if second is None else second
        transactions = [self.chain.l1_deposit(), *([time_deposit] if time_deposit else []), *more]
        attributes = self.chain.attributes(transactions, timestamp=time_ms // 1000)
        block = OpenBlock.start(self.chain.spec, self.chain.head, self.chain.state, attributes)
        for transaction in transactions:
            block.append(transaction)
        return block

    def add_block(self, step_ms=200, **fields):
        sealed = self.open_block(self.time_ms + step_ms, **fields).assemble()
        execute_block(self.chain.spec, self.chain.head, self.chain.state, sealed.block)
        self.chain.head = sealed.header
        self.chain.state = sealed.state
        self.time_ms += step_ms
        return sealed

    def contract_time_ms(self):
        result = call(
            self.chain.spec, self.chain.head, self.chain.state, to=BASE_TIME_PREDEPLOY, data=bytes.fromhex("5745a677")
        )
        return int.from_bytes(result.output, "big")


@pytest.fixture
def denim(chain):
    return DenimChain(chain, denim_time=0)


def test_five_blocks_share_a_second(denim):
    second = denim.chain.head.timestamp
    times = []
    for _ in range(7):
        times.append(denim.add_block().header.timestamp - second)
        assert denim.contract_time_ms() == denim.time_ms
    assert times == [0, 0, 0, 0, 1, 1, 1]


def test_activates_on_running_chain(chain):
    denim = DenimChain(chain, denim_time=chain.head.timestamp + 3)
    assert not denim.chain.state.storage(BASE_TIME_PREDEPLOY, IMPLEMENTATION_SLOT)
    denim.add_block(2000, second=b"")
    with pytest.raises(InvalidTransaction, match="due at"):
        denim.open_block(denim.time_ms + 2200)  # the first Denim block must be on a whole second
    first = denim.add_block(2000)
    assert denim.chain.state.storage(BASE_TIME_PREDEPLOY, IMPLEMENTATION_SLOT) == int.from_bytes(IMPLEMENTATION, "big")
    assert first.receipts[1].status == 1
    assert denim.add_block().header.timestamp == first.header.timestamp
    assert denim.contract_time_ms() == denim.time_ms


@pytest.mark.parametrize("step_ms", [0, 100, 400, 1000, 2000])
def test_no_slot_is_skipped(denim, step_ms):
    for _ in range(2):
        denim.add_block()
    with pytest.raises(InvalidTransaction, match=r"due at|must be the BaseTime"):
        denim.open_block(denim.time_ms + step_ms)


def test_rewindable_chain_may_skip_slots_but_not_repeat_them(denim):
    denim.chain.spec = msgspec.structs.replace(denim.chain.spec, skips_lost_time=True)
    denim.add_block()
    denim.add_block(60_000)
    with pytest.raises(InvalidTransaction, match="due at"):
        denim.open_block(denim.time_ms)


def test_first_block_may_be_long_after_genesis(denim):
    denim.add_block(86_400_000 + 200)
    with pytest.raises(InvalidTransaction, match="due at"):
        denim.open_block(denim.time_ms + 1000)


def with_byte_changed(offset, value):
    def change(number):
        raw = bytearray(encode_base_time(number, 400))
        raw[offset] = value
        return bytes(raw)

    return change


INVALID_TIME_DEPOSITS = {
    "another block number": lambda number: encode_base_time(number + 1, 400),
    "another source": with_byte_changed(10, 1),
    "another sender": with_byte_changed(40, 1),
    "another recipient": with_byte_changed(60, 1),
    "another gas limit": with_byte_changed(80, 1),
    "another selector": with_byte_changed(87, 1),
    "padding": with_byte_changed(100, 1),
    "not a 200 ms slot": lambda number: encode_base_time(number, 300),
    "not a deposit": lambda number: sign_transaction(
        b"\1" * 32,
        chain_id=901,
        nonce=0,
        to=BASE_TIME_PREDEPLOY,
        value=0,
        max_fee_per_gas=1,
        max_priority_fee_per_gas=1,
    ),
}


@pytest.mark.parametrize("wrong", list(INVALID_TIME_DEPOSITS))
def test_rejects_invalid_base_time_deposit(denim, wrong):
    denim.add_block()
    with pytest.raises(InvalidTransaction):
        denim.open_block(denim.time_ms + 200, second=INVALID_TIME_DEPOSITS[wrong](2))


def test_block_without_base_time_deposit_is_invalid(denim):
    block = denim.open_block(denim.time_ms + 200, second=b"").assemble().block
    with pytest.raises(InvalidBlock, match="BaseTime"):
        execute_block(denim.chain.spec, denim.chain.head, denim.chain.state, block)


def setter_deposit(sender):
    data = SET_MILLIS_PART_SELECTOR + (600).to_bytes(32, "big")
    return encode_deposit(
        source_hash=bytes(32), sender=sender, to=BASE_TIME_PREDEPLOY, mint=0, value=0, gas_limit=100_000, data=data
    )


def test_rejects_repeated_or_pre_denim_base_time_deposit(chain, denim):
    with pytest.raises(InvalidTransaction, match="only as the second transaction"):
        denim.open_block(denim.time_ms + 200, more=[setter_deposit(DEPOSITOR)])
    older = DenimChain(chain)
    with pytest.raises(InvalidTransaction, match="only as the second transaction"):
        older.open_block(older.time_ms + 2000, second=setter_deposit(DEPOSITOR))


def test_a_users_call_of_the_setter_is_valid_and_reverts(denim):
    sealed = denim.add_block(more=[setter_deposit(b"\x77" * 20)])
    assert [receipt.status for receipt in sealed.receipts] == [1, 1, 0]
    assert denim.contract_time_ms() == denim.time_ms


def test_activation_requires_base_time_proxy(chain):
    genesis = default_genesis(timestamp=chain.head.timestamp, jovian_time=0, karst_time=0)
    del genesis["alloc"]["0x" + BASE_TIME_PREDEPLOY.hex()]
    with pytest.raises(ValueError, match="requires the BaseTime proxy"):
        with_upgrades(genesis, {"denim": chain.head.timestamp + 1})
    genesis["config"]["base"] = {"denim": chain.head.timestamp + 1}
    chain.spec, block, chain.state = load_genesis(genesis)
    chain.head = block.header
    with pytest.raises(InvalidBlock, match="requires the BaseTime proxy"):
        OpenBlock.start(chain.spec, chain.head, chain.state, chain.attributes())


def test_activation_rejects_proxy_with_wrong_admin(chain):
    genesis = default_genesis(timestamp=chain.head.timestamp, jovian_time=0, denim_time=chain.head.timestamp + 1)
    account = genesis["alloc"]["0x" + BASE_TIME_PREDEPLOY.hex()]
    account["storage"] = {
        slot: value.replace(PROXY_ADMIN.hex(), "11" * 20) for slot, value in account["storage"].items()
    }
    chain.spec, block, chain.state = load_genesis(genesis)
    chain.head = block.header
    with pytest.raises(InvalidBlock, match="requires the BaseTime proxy"):
        OpenBlock.start(chain.spec, chain.head, chain.state, chain.attributes())


def test_lagoon_and_denim_exclude_one_another():
    genesis = default_genesis(jovian_time=0, karst_time=0, lagoon_time=5)
    with pytest.raises(ValueError, match="the same address"):
        with_upgrades(genesis, {"denim": 7})


def test_rejects_timestamp_before_parent(denim):
    for _ in range(6):
        denim.add_block()
    with pytest.raises(InvalidAttributes, match="not after the parent"):
        denim.open_block(denim.time_ms - 1000)
