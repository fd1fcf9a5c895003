import msgspec

from flashblocks.op_node.attributes import next_attributes
from flashblocks.op_node.deposits import UserDeposit, decode_l1_info, encode_user_deposit
from flashblocks.op_node.l1 import SimulatedL1
from flashblocks.op_node.origin import Origin, select_origin
from flashblocks.op_node.references import block_ref_from_payload
from flashblocks.wire.base_time import encode_base_time
from tests.op_node.chain import CONFIG, GENESIS, GENESIS_TIME, L1, envelope


def test_a_block_opens_with_its_l1_attributes() -> None:
    origin = select_origin(CONFIG, L1, GENESIS, GENESIS_TIME)
    attributes = next_attributes(CONFIG, L1, GENESIS, origin)
    info = decode_l1_info(attributes.transactions[0])
    assert (info.number, info.sequence_number, info.hash) == (0, 1, L1.block(0).hash)
    assert (attributes.timestamp, attributes.prev_randao) == (GENESIS_TIME + 2, L1.block(0).mix_hash)
    assert attributes.parent_beacon_block_root == L1.block(0).parent_beacon_block_root
    assert attributes.fee_recipient.hex() == "4200000000000000000000000000000000000011"
    assert attributes.eip1559_params.hex() == "000000fa00000006"
    assert (attributes.gas_limit, attributes.no_tx_pool, attributes.min_base_fee) == (140_000_000, False, None)


def test_user_deposits_land_in_the_first_block_of_their_epoch_only() -> None:
    l1 = SimulatedL1(b"tests", GENESIS_TIME)
    deposits = [UserDeposit(sender=bytes((n,)) * 20, to=None, mint=n) for n in (1, 2)]
    for n, deposit in enumerate(deposits):
        l1.add_deposit(1, bytes((n,)), deposit)
    block = l1.block(1)
    first = next_attributes(CONFIG, l1, GENESIS, Origin(block, 0, False))
    later = next_attributes(CONFIG, l1, GENESIS, Origin(block, 1, False))
    assert first.transactions[1:] == tuple(encode_user_deposit(d, block.hash, n) for n, d in enumerate(deposits))
    assert len(later.transactions) == 1


def test_first_jovian_block_keeps_old_deposit_format_and_skips_pool() -> None:
    config = msgspec.structs.replace(CONFIG, jovian_time=GENESIS_TIME + 4)
    seen = []
    for step in range(3):
        head = msgspec.structs.replace(GENESIS, timestamp=GENESIS_TIME + 2 * step)
        attributes = next_attributes(config, L1, head, Origin(L1.block(0), 1, False))
        info = decode_l1_info(attributes.transactions[0])
        seen.append((attributes.no_tx_pool, attributes.min_base_fee, info.da_footprint_gas_scalar))
    assert seen == [(False, None, None), (True, 0, None), (False, 0, 400)]


def test_first_karst_block_skips_pool() -> None:
    config = msgspec.structs.replace(CONFIG, jovian_time=0, karst_time=GENESIS_TIME + 4)
    seen = []
    for step in range(3):
        head = msgspec.structs.replace(GENESIS, timestamp=GENESIS_TIME + 2 * step)
        attributes = next_attributes(config, L1, head, Origin(L1.block(0), 1, False))
        info = decode_l1_info(attributes.transactions[0])
        seen.append((attributes.no_tx_pool, attributes.gas_limit, info.da_footprint_gas_scalar))
    limit = config.system_config.gas_limit
    assert seen == [(False, limit, 400), (True, limit, 400), (False, limit, 400)]


def test_denim_at_genesis_gives_200_ms_attributes() -> None:
    config = msgspec.structs.replace(CONFIG, denim_time=0)
    head = GENESIS
    times_ms = []
    for _ in range(6):
        origin = select_origin(config, L1, head, GENESIS_TIME + 100.0)
        attributes = next_attributes(config, L1, head, origin)
        assert attributes.transactions[1] == encode_base_time(head.number + 1, config.next_time_ms(head) % 1000)
        assert (attributes.is_single_flashblock, attributes.gas_limit, attributes.eip1559_params) == (
            True,
            config.system_config.gas_limit,
            config.system_config.eip1559_params,
        )
        times_ms.append(round(attributes.time_s * 1000) - GENESIS_TIME * 1000)
        head = block_ref_from_payload(envelope(head, attributes).payload)
    assert times_ms == [200, 400, 600, 800, 1000, 1200]
    assert times_ms[-1] == config.schedule.time_ms(6) - GENESIS_TIME * 1000


def test_denim_activation_divides_gas_limit() -> None:
    system = msgspec.structs.replace(
        CONFIG.system_config,
        gas_limit=400_000_000,
        eip1559_denominator=100,
        eip1559_elasticity=5,
        min_base_fee=5_000_000,
    )
    config = msgspec.structs.replace(CONFIG, denim_time=GENESIS_TIME + 3, system_config=system)
    head = GENESIS
    attributes = []
    for _ in range(4):
        attributes.append(next_attributes(config, L1, head, select_origin(config, L1, head, GENESIS_TIME + 2.0)))
        head = block_ref_from_payload(envelope(head, attributes[-1]).payload)
    assert [round(each.time_s * 1000) - GENESIS_TIME * 1000 for each in attributes] == [2000, 4000, 4200, 4400]
    assert [each.gas_limit for each in attributes] == [400_000_000, 40_000_000, 40_000_000, 40_000_000]
    assert [each.eip1559_params.hex() for each in attributes[:2]] == ["0000006400000005", "000003e800000005"]
    assert not attributes[1].no_tx_pool, "unlike OP forks, Denim's first block uses the pool"
