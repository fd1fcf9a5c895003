import msgspec
import pytest

from flashblocks.op_node.references import BlockId
from flashblocks.op_node.rollup import SystemConfig, read_rollup_json, rollup_config_from_genesis
from flashblocks.wire.hexadecimal import WireError

GENESIS = {
    "config": {"chainId": 901, "optimism": {"eip1559DenominatorCanyon": 50, "eip1559Elasticity": 10}},
    "gasLimit": "0x8583b00",
    "timestamp": "0x6553f100",
}
ORIGIN = BlockId(0, b"\x01" * 32)


def test_the_genesis_file_is_read() -> None:
    config = rollup_config_from_genesis(GENESIS, b"\x02" * 32, ORIGIN, 2)
    assert (config.l2_chain_id, config.genesis_time, config.system_config.gas_limit) == (
        901,
        1_700_000_000,
        140_000_000,
    )
    assert config.system_config.eip1559_params == bytes.fromhex("000000320000000a")
    assert not config.is_jovian(2**40)


def test_the_system_config_of_the_file_is_kept() -> None:
    genesis = GENESIS | {"systemConfig": {"operator_fee_scalar": 7, "batcher_address": "0x" + "11" * 20}}
    system = rollup_config_from_genesis(genesis, b"\x02" * 32, ORIGIN, 2).system_config
    assert (system.operator_fee_scalar, system.batcher_address) == (7, b"\x11" * 20)


@pytest.mark.parametrize("broken", [{}, GENESIS | {"gasLimit": "big"}, GENESIS | {"config": {}}])
def test_rejects_invalid_genesis(broken: dict) -> None:
    with pytest.raises(WireError):
        rollup_config_from_genesis(broken, b"\x02" * 32, ORIGIN, 2)


def test_rejects_unknown_system_config_field() -> None:
    with pytest.raises(msgspec.ValidationError):
        rollup_config_from_genesis(GENESIS | {"systemConfig": {"gas_limits": 1}}, b"\x02" * 32, ORIGIN, 2)


def test_jovian_activates_in_one_block() -> None:
    genesis = GENESIS | {"config": {"chainId": 901, "jovianTime": 1_700_000_005}}
    config = rollup_config_from_genesis(genesis, b"\x02" * 32, ORIGIN, 2)
    times = range(1_700_000_002, 1_700_000_012, 2)
    assert [config.is_jovian(t) for t in times] == [False, False, True, True, True]
    assert [config.activates_jovian(t - 2, t) for t in times] == [False, False, True, False, False]


def test_karst_activates_in_one_block_and_uses_get_payload_v5() -> None:
    for name in ("karstTime", "osakaTime"):
        genesis = GENESIS | {"config": {"chainId": 901, "jovianTime": 1_700_000_004, name: 1_700_000_007}}
        config = rollup_config_from_genesis(genesis, b"\x02" * 32, ORIGIN, 2)
        times = range(1_700_000_002, 1_700_000_012, 2)
        assert [config.activates_fork(t - 2, t) for t in times] == [False, True, False, True, False]
        assert [config.payload_version(t) for t in times] == [4, 4, 4, 5, 5]
        assert config.to_json()["karst_time"] == 1_700_000_007


def test_lagoon_activation_block_is_deposit_only() -> None:
    times = {"jovianTime": 1_700_000_000, "karstTime": 1_700_000_004, "lagoonTime": 1_700_000_009}
    config = rollup_config_from_genesis(GENESIS | {"config": {"chainId": 901, **times}}, b"\x02" * 32, ORIGIN, 2)
    assert [config.activates_fork(t - 2, t) for t in range(1_700_000_002, 1_700_000_014, 2)] == [0, 1, 0, 0, 1, 0]
    assert config.payload_version(1_700_000_010) == 5
    assert config.to_json()["lagoon_time"] == 1_700_000_009


def test_json_format_matches_op_node() -> None:
    obj = rollup_config_from_genesis(GENESIS, b"\x02" * 32, ORIGIN, 2).to_json()
    assert obj["genesis"]["l2"] == {"hash": "0x" + "02" * 32, "number": 0}
    assert obj["genesis"]["l2_time"] == 1_700_000_000
    assert (obj["block_time"], obj["l2_chain_id"], obj["isthmus_time"]) == (2, 901, 0)
    assert obj["genesis"]["system_config"]["operatorFeeParams"] == "0x" + "00" * 32
    assert obj["genesis"]["system_config"]["scalar"] == "0x01" + "00" * 23 + "000c5fc5" + "00000558"
    assert "jovian_time" not in obj
    assert SystemConfig(gas_limit=1).da_footprint_gas_scalar == 400


def test_rollup_json_and_genesis_give_same_config() -> None:
    fees = {"operator_fee_scalar": 7, "operator_fee_constant": 2**40, "min_base_fee": 9, "da_footprint_gas_scalar": 5}
    forks = {"jovianTime": 1_700_000_000, "lagoonTime": 1_700_000_009}
    genesis = GENESIS | {"config": GENESIS["config"] | forks, "systemConfig": fees}
    config = rollup_config_from_genesis(genesis, b"\x02" * 32, ORIGIN, 1)
    assert read_rollup_json(config.to_json(), ORIGIN) == config


@pytest.mark.parametrize(
    ("name", "value"), [("genesis", 5), ("l2_chain_id", None), ("block_time", "two"), ("jovian_time", "soon")]
)
def test_invalid_rollup_json_error_names_the_field(name: str, value: object) -> None:
    obj = rollup_config_from_genesis(GENESIS, b"\x02" * 32, ORIGIN, 2).to_json()
    with pytest.raises(WireError, match=name):
        read_rollup_json(obj | {name: value}, ORIGIN)
