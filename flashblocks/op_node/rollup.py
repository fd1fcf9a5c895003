"""The rollup configuration, read from a genesis file (geth's format with OP fields) or a rollup.json."""

from collections.abc import Callable, Mapping
from typing import Any, Final

import msgspec

from flashblocks.l1.headers import BATCHER, DEPOSIT_CONTRACT, PROTOCOL_VERSIONS_CONTRACT, SYSTEM_CONFIG_CONTRACT
from flashblocks.l1.headers import CHAIN_ID as L1_CHAIN_ID
from flashblocks.op_node.references import BlockId, L2BlockRef
from flashblocks.wire.base_time import BLOCK_TIME_MS, GAS_LIMIT_DIVISOR, BlockSchedule
from flashblocks.wire.files import parse_uint, parse_unix_seconds, with_canonical_keys
from flashblocks.wire.hexadecimal import WireError, data, to_bytes, to_int

BLOCK_TIME_S: Final = 2
MAX_SEQUENCER_DRIFT_S: Final = 1800
"""Constant since Fjord (OP specs, protocol/fjord/derivation)."""
MAX_SEQUENCER_DRIFT_DENIM_S: Final = 21_600
SEQUENCER_WINDOW_BLOCKS: Final = 2_628_000
"""One year of L1 blocks, instead of the usual half day.

After it, derivation replaces unposted blocks with empty ones.
"""
CHANNEL_TIMEOUT_BLOCKS: Final = 300
BASE_FEE_SCALAR: Final = 1368
BLOB_BASE_FEE_SCALAR: Final = 810_949
EIP1559_DENOMINATOR: Final = 250
EIP1559_ELASTICITY: Final = 6
_MIXED_CASE_KEYS: Final = (
    "batcherAddr", "gasLimit", "eip1559Params", "operatorFeeParams", "minBaseFee", "daFootprintGasScalar",
    "eip1559Elasticity", "eip1559DenominatorCanyon",
)  # fmt: skip
DA_FOOTPRINT_GAS_SCALAR: Final = 400
FORK_TIMES: Final = ("jovian_time", "karst_time", "lagoon_time", "denim_time")
"""Optional forks. The field names are the same as in rollup.json."""
SEQUENCER_FEE_VAULT: Final = bytes.fromhex("4200000000000000000000000000000000000011")


class SystemConfig(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The values of L1's SystemConfig contract. Fees are in wei."""

    gas_limit: int
    batcher_address: bytes = BATCHER.address
    base_fee_scalar: int = BASE_FEE_SCALAR
    blob_base_fee_scalar: int = BLOB_BASE_FEE_SCALAR
    operator_fee_scalar: int = 0
    operator_fee_constant: int = 0
    eip1559_denominator: int = EIP1559_DENOMINATOR
    eip1559_elasticity: int = EIP1559_ELASTICITY
    min_base_fee: int = 0
    da_footprint_gas_scalar: int = DA_FOOTPRINT_GAS_SCALAR

    @property
    def eip1559_params(self) -> bytes:
        """Denominator and elasticity, four bytes each (Holocene)."""
        return self.eip1559_denominator.to_bytes(4, "big") + self.eip1559_elasticity.to_bytes(4, "big")

    def scaled_for_denim(self) -> SystemConfig:
        """Return the config for 200 ms blocks: a tenth of the gas limit, and the same fee change per second."""
        return msgspec.structs.replace(
            self,
            gas_limit=self.gas_limit // GAS_LIMIT_DIVISOR,
            eip1559_denominator=self.eip1559_denominator * GAS_LIMIT_DIVISOR,
        )


class RollupConfig(msgspec.Struct, frozen=True, kw_only=True):
    """Genesis, block time and fork schedule of the chain. Times are Unix seconds; a fork time of None means never."""

    l2_chain_id: int
    genesis_hash: bytes
    genesis_number: int = 0
    """Non-zero for a forked chain."""
    genesis_time: int
    genesis_l1: BlockId
    system_config: SystemConfig
    block_time_s: int = BLOCK_TIME_S
    max_sequencer_drift_s: int = MAX_SEQUENCER_DRIFT_S
    jovian_time: int | None = None
    karst_time: int | None = None
    lagoon_time: int | None = None
    denim_time: int | None = None
    start_time: int = 0
    """The time from which the first block is scheduled: the genesis time, or later if genesis is long past."""
    ecotone_contract: bool = False
    """Whether the L1Block contract in the genesis state predates Isthmus."""

    @property
    def schedule(self) -> BlockSchedule:
        """The block schedule, which holds as long as no slot is skipped."""
        genesis_time = max(self.genesis_time, self.start_time)
        return BlockSchedule(
            genesis_time=genesis_time,
            block_time_s=self.block_time_s,
            denim_time=self.denim_time,
            genesis_number=self.genesis_number,
        )

    def next_time_ms(self, head: L2BlockRef) -> int:
        """Return the Unix time in milliseconds of the block after `head`."""
        return max(head.time_ms, self.start_time * 1000) + self.block_interval_ms(head)

    def block_interval_ms(self, head: L2BlockRef) -> int:
        """Return the time in milliseconds between `head` and the next block."""
        return BLOCK_TIME_MS if self.is_denim(max(head.timestamp, self.start_time)) else self.block_time_s * 1000

    def system_config_at(self, timestamp: int) -> SystemConfig:
        """Return the system config at `timestamp`. It is scaled for 200 ms blocks if Denim activated after genesis."""
        changed = self.is_denim(timestamp) and self.schedule.first_denim_number != self.genesis_number
        return self.system_config.scaled_for_denim() if changed else self.system_config

    def max_drift_s(self, timestamp: int) -> int:
        """Return how many seconds a block at `timestamp` may be ahead of its L1 origin."""
        return MAX_SEQUENCER_DRIFT_DENIM_S if self.is_denim(timestamp) else self.max_sequencer_drift_s

    @property
    def genesis(self) -> L2BlockRef:
        """The reference of the genesis block."""
        return L2BlockRef(
            hash=self.genesis_hash,
            number=self.genesis_number,
            parent_hash=b"\0" * 32,
            timestamp=self.genesis_time,
            l1_origin=self.genesis_l1,
            sequence_number=0,
        )

    def is_jovian(self, timestamp: int) -> bool:
        """Return whether Jovian is active at `timestamp`."""
        return self.jovian_time is not None and timestamp >= self.jovian_time

    def is_denim(self, timestamp: int) -> bool:
        """Return whether Denim (200 ms blocks) is active at `timestamp`."""
        return self.denim_time is not None and timestamp >= self.denim_time

    def activates_jovian(self, parent_timestamp: int, timestamp: int) -> bool:
        """Return whether the block at `timestamp` is the first Jovian block."""
        return self.jovian_time is not None and parent_timestamp < self.jovian_time <= timestamp

    def activates_fork(self, parent_timestamp: int, timestamp: int) -> bool:
        """Return whether the block at `timestamp` activates an OP fork. Since Jovian such a block has only deposits."""
        forks = (self.jovian_time, self.karst_time, self.lagoon_time)
        return any(fork_time is not None and parent_timestamp < fork_time <= timestamp for fork_time in forks)

    def payload_version(self, timestamp: int) -> int:
        """Return the engine_getPayload version for a block at `timestamp`: 4 since Isthmus, 5 since Karst."""
        return 5 if self.karst_time is not None and timestamp >= self.karst_time else 4

    def to_json(self) -> dict[str, Any]:
        """Serialize the configuration as in `optimism_rollupConfig`."""
        system = self.system_config
        early_forks = ("regolith", "canyon", "delta", "ecotone", "fjord", "granite", "holocene", "isthmus")
        obj: dict[str, Any] = {
            "genesis": {
                "l1": self.genesis_l1.to_json(),
                "l2": BlockId(self.genesis_number, self.genesis_hash).to_json(),
                "l2_time": self.genesis_time,
                "system_config": {
                    "batcherAddr": data(system.batcher_address),
                    "overhead": data(b"\0" * 32),
                    "scalar": data(_ecotone_scalar(system)),
                    "gasLimit": system.gas_limit,
                    "eip1559Params": data(system.eip1559_params),
                    "operatorFeeParams": data(_operator_fee_params(system)),
                    "minBaseFee": system.min_base_fee,
                    "daFootprintGasScalar": system.da_footprint_gas_scalar,
                },
            },
            "block_time": self.block_time_s,
            "max_sequencer_drift": self.max_sequencer_drift_s,
            "seq_window_size": SEQUENCER_WINDOW_BLOCKS,
            "channel_timeout": CHANNEL_TIMEOUT_BLOCKS,
            "l1_chain_id": L1_CHAIN_ID,
            "l2_chain_id": self.l2_chain_id,
            **{f"{fork}_time": 0 for fork in early_forks},
            "batch_inbox_address": data(b"\xff" + b"\0" * 17 + self.l2_chain_id.to_bytes(8, "big")[-2:]),
            "deposit_contract_address": data(DEPOSIT_CONTRACT),
            "l1_system_config_address": data(SYSTEM_CONFIG_CONTRACT),
            "protocol_versions_address": data(PROTOCOL_VERSIONS_CONTRACT),
            "chain_op_config": {
                "eip1559Elasticity": system.eip1559_elasticity,
                "eip1559Denominator": system.eip1559_denominator,
                "eip1559DenominatorCanyon": system.eip1559_denominator,
            },
        }
        return obj | {fork: time for fork in FORK_TIMES if (time := getattr(self, fork)) is not None}


def rollup_config_from_genesis(
    genesis: Mapping[str, Any], genesis_hash: bytes, genesis_l1: BlockId, block_time_s: int, start_time: int = 0
) -> RollupConfig:
    """Build the rollup configuration from a genesis file. Raises WireError naming an invalid field.

    A chain that sets only `osakaTime`, as Base does, gets Karst's Engine API version and activation block.
    `config.optimism` may set the EIP-1559 constants, and our optional `systemConfig` key may set any field of
    `SystemConfig`.
    """
    config = genesis.get("config") or {}
    optimism = config.get("optimism") or {}
    jovian = config.get("jovianTime")
    karst = config.get("karstTime", config.get("osakaTime"))
    lagoon = config.get("lagoonTime")
    denim = (config.get("base") or {}).get("denim")
    chosen: dict[str, Any] = {
        "gas_limit": to_int(genesis.get("gasLimit"), "gasLimit"),
        "eip1559_denominator": int(optimism.get("eip1559DenominatorCanyon", EIP1559_DENOMINATOR)),
        "eip1559_elasticity": int(optimism.get("eip1559Elasticity", EIP1559_ELASTICITY)),
    }
    for name, value in (genesis.get("systemConfig") or {}).items():
        chosen[name] = to_bytes(value, 20, name) if name == "batcher_address" else to_int(value, name)
    genesis_time = to_int(genesis.get("timestamp"), "timestamp")
    return RollupConfig(
        l2_chain_id=to_int(config.get("chainId"), "config.chainId"),
        genesis_hash=genesis_hash,
        genesis_number=to_int(genesis.get("number") or 0, "number"),
        genesis_time=genesis_time,
        genesis_l1=genesis_l1,
        system_config=msgspec.convert(chosen, SystemConfig),
        block_time_s=block_time_s,
        jovian_time=None if jovian is None else to_int(jovian, "config.jovianTime"),
        karst_time=None if karst is None else to_int(karst, "config.karstTime"),
        lagoon_time=None if lagoon is None else to_int(lagoon, "config.lagoonTime"),
        denim_time=None if denim is None else to_int(denim, "config.base.denim"),
        start_time=max(start_time, genesis_time),
        ecotone_contract=to_int(config.get("isthmusTime") or 0, "config.isthmusTime") > genesis_time,
    )


def read_rollup_json(obj: Mapping[str, Any], genesis_l1: BlockId, start_time: int = 0) -> RollupConfig:
    """Build the rollup configuration from an op-node rollup.json. Raises WireError naming an invalid field.

    `genesis_l1` is the first block of the L1 in use, and overrides the value in the file.
    """
    obj = _with_rollup_keys(obj)
    genesis = _object_field(obj, "genesis")
    system = _object_field(genesis, "system_config")
    constants = _object_field(obj, "chain_op_config") if obj.get("chain_op_config") else {}
    scalar = to_bytes(system.get("scalar"), 32, "scalar")
    params = to_bytes(system.get("eip1559Params", "0x" + "0" * 16), 8, "eip1559Params")
    operator_fee = to_bytes(system.get("operatorFeeParams", "0x" + "0" * 64), 32, "operatorFeeParams")
    genesis_time = read_rollup_genesis_time(obj)
    jovian, karst, lagoon, denim = (None if obj.get(fork) is None else _number_field(obj, fork) for fork in FORK_TIMES)
    return RollupConfig(
        l2_chain_id=_number_field(obj, "l2_chain_id"),
        genesis_hash=to_bytes(_object_field(genesis, "l2").get("hash"), 32, "genesis.l2.hash"),
        genesis_number=_number_field(_object_field(genesis, "l2"), "number"),
        genesis_time=genesis_time,
        genesis_l1=genesis_l1,
        system_config=SystemConfig(
            gas_limit=_number_field(system, "gasLimit"),
            batcher_address=to_bytes(system.get("batcherAddr"), 20, "batcherAddr"),
            base_fee_scalar=int.from_bytes(scalar[28:], "big"),
            blob_base_fee_scalar=int.from_bytes(scalar[24:28], "big") if scalar[0] else 0,
            operator_fee_scalar=int.from_bytes(operator_fee[20:24], "big"),
            operator_fee_constant=int.from_bytes(operator_fee[24:], "big"),
            # Zero means "use the chain's constants" (Holocene).
            eip1559_denominator=int.from_bytes(params[:4], "big")
            or parse_uint(constants.get("eip1559DenominatorCanyon", EIP1559_DENOMINATOR), "eip1559DenominatorCanyon"),
            eip1559_elasticity=int.from_bytes(params[4:], "big")
            or parse_uint(constants.get("eip1559Elasticity", EIP1559_ELASTICITY), "eip1559Elasticity"),
            min_base_fee=parse_uint(system.get("minBaseFee") or 0, "minBaseFee"),
            da_footprint_gas_scalar=parse_uint(system.get("daFootprintGasScalar") or 0, "daFootprintGasScalar")
            or DA_FOOTPRINT_GAS_SCALAR,
        ),
        block_time_s=_number_field(obj, "block_time"),
        jovian_time=jovian,
        karst_time=karst,
        lagoon_time=lagoon,
        denim_time=denim,
        start_time=max(start_time, genesis_time),
        ecotone_contract=parse_uint(obj.get("isthmus_time") or 0, "isthmus_time") > genesis_time,
    )


def read_rollup_genesis_time(obj: Mapping[str, Any]) -> int:
    """Return the Unix time of the genesis block in a rollup.json. Raises WireError naming an invalid field."""
    return _number_field(_object_field(_with_rollup_keys(obj), "genesis"), "l2_time", parse_unix_seconds)


def _with_rollup_keys(obj: Mapping[str, Any]) -> dict[str, Any]:
    """Return an object of a rollup.json as op-node reads it: keys match in any case."""
    return with_canonical_keys({key.casefold(): value for key, value in obj.items()}, _MIXED_CASE_KEYS)


def _object_field(obj: Mapping[str, Any], name: str) -> Mapping[str, Any]:
    if not isinstance(found := obj.get(name), Mapping):
        raise WireError(f"{name}: expected an object, got {found!r}")
    return _with_rollup_keys(found)


def _number_field(obj: Mapping[str, Any], name: str, read: Callable[[Any, str], int] = parse_uint) -> int:
    try:
        return read(obj.get(name), name)
    except ValueError as error:
        raise WireError(str(error)) from None


def _ecotone_scalar(system: SystemConfig) -> bytes:
    scalars = system.blob_base_fee_scalar.to_bytes(4, "big") + system.base_fee_scalar.to_bytes(4, "big")
    return b"\x01" + b"\0" * 23 + scalars


def _operator_fee_params(system: SystemConfig) -> bytes:
    fees = system.operator_fee_scalar.to_bytes(4, "big") + system.operator_fee_constant.to_bytes(8, "big")
    return b"\0" * 20 + fees
