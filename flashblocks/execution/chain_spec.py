"""A chain's constants and fork schedule, and the rules that are active at a given time."""

from collections.abc import Mapping
from typing import Any

import msgspec

from flashblocks.wire.fork_origin import ForkOrigin

DEFAULT_EIP1559_DENOMINATOR = 250  # Canyon
DEFAULT_EIP1559_ELASTICITY = 6
TRANSACTION_GAS_MAX = 1 << 24  # EIP-7825, Osaka


class Rules(msgspec.Struct, frozen=True):
    """The forks that are active in one block. Ecotone is the oldest one supported.

    `osaka` is Ethereum's EVM upgrade and `karst` is OP's addition to it. Base's Azul is Osaka without Karst.
    """

    name: str
    fjord: bool = True
    granite: bool = True
    holocene: bool = True
    isthmus: bool = True
    jovian: bool = True
    osaka: bool = True
    karst: bool = True
    lagoon: bool = False

    @property
    def transaction_gas_max(self) -> int | None:
        """The gas cap of a non-deposit transaction, or None if only the block gas limit applies."""
        return TRANSACTION_GAS_MAX if self.osaka else None


ECOTONE = Rules("ecotone", False, False, False, False, False, False, False)
FJORD = Rules("fjord", True, False, False, False, False, False, False)
GRANITE = Rules("granite", True, True, False, False, False, False, False)
HOLOCENE = Rules("holocene", True, True, True, False, False, False, False)
ISTHMUS = Rules("isthmus", True, True, True, True, False, False, False)
JOVIAN = Rules("jovian", True, True, True, True, True, False, False)
OSAKA = Rules("osaka", True, True, True, True, True, True, False)
KARST = Rules("karst", True, True, True, True, True, True, True)
LAGOON = Rules("lagoon", lagoon=True)
ALL_RULES = (ECOTONE, FJORD, GRANITE, HOLOCENE, ISTHMUS, JOVIAN, OSAKA, KARST, LAGOON)

FORK_TIMES = (
    "ecotone_time", "fjord_time", "granite_time", "holocene_time", "isthmus_time", "jovian_time", "osaka_time",
    "karst_time", "lagoon_time",
)  # fmt: skip
_SEPOLIA_FORK_TIMES = (1_708_534_800, 1_716_998_400, 1_723_478_400, 1_732_633_200, 1_744_905_600, 1_763_568_001)
_MAINNET_FORK_TIMES = (1_710_374_401, 1_720_627_201, 1_726_070_401, 1_736_445_601, 1_746_806_401, 1_764_691_201)

# Fork activation times of the chains whose real blocks can be replayed (superchain-registry), in the order of
# FORK_TIMES. OP's chains have Karst and Lagoon, Base's have Azul. Lagoon's time on OP Mainnet is subject to governance.
KNOWN_FORK_TIMES: dict[int, tuple[int | None, ...]] = {
    11_155_420: (*_SEPOLIA_FORK_TIMES, None, 1_781_712_001, 1_796_918_401),
    84_532: (*_SEPOLIA_FORK_TIMES, 1_776_708_000, None, None),
    10: (*_MAINNET_FORK_TIMES, None, 1_783_526_401, 1_799_683_201),
    8_453: (*_MAINNET_FORK_TIMES, 1_779_991_200, None, None),
}
KNOWN_DENIM_TIMES = {8_453: 1_793_901_600, 84_532: 1_792_605_600}


class ChainSpec(msgspec.Struct, frozen=True, kw_only=True):
    """A chain's id and fork schedule, in Unix seconds; None means never. Karst implies Osaka plus OP's own limits."""

    chain_id: int
    genesis_number: int = 0
    ecotone_time: int | None = 0
    fjord_time: int | None = 0
    granite_time: int | None = 0
    holocene_time: int | None = 0
    isthmus_time: int | None = 0
    jovian_time: int | None = None
    osaka_time: int | None = None
    karst_time: int | None = None
    lagoon_time: int | None = None
    denim_time: int | None = None
    """Activation of Base's upgrade to single-flashblock blocks every 200 ms. The EVM rules do not change."""
    skips_lost_time: bool = False
    """Whether a rewound development chain resumes at the current time. Other chains never skip a 200 ms slot."""
    is_dev_chain: bool = False
    """Whether blocks may contain state edits (see `block.state_edits`)."""
    live_chain: ForkOrigin | None = None
    eip1559_denominator: int = DEFAULT_EIP1559_DENOMINATOR
    eip1559_elasticity: int = DEFAULT_EIP1559_ELASTICITY

    def is_holocene(self, timestamp: int) -> bool:
        """Return whether Holocene is active at `timestamp`."""
        return self.holocene_time is not None and timestamp >= self.holocene_time

    def is_isthmus(self, timestamp: int) -> bool:
        """Return whether Isthmus is active at `timestamp`."""
        return self.isthmus_time is not None and timestamp >= self.isthmus_time

    def is_jovian(self, timestamp: int) -> bool:
        """Return whether Jovian is active at `timestamp`."""
        return self.jovian_time is not None and timestamp >= self.jovian_time

    def is_denim(self, timestamp: int) -> bool:
        """Return whether Denim, with a block every 200 ms, is active at `timestamp`."""
        return self.denim_time is not None and timestamp >= self.denim_time

    def is_valid_child_timestamp(self, parent_timestamp: int, timestamp: int) -> bool:
        """Return whether a block at `timestamp` may follow its parent. Equal timestamps require Denim."""
        return timestamp > parent_timestamp or (timestamp == parent_timestamp and self.is_denim(timestamp))

    def is_deposits_only(self, parent_timestamp: int, timestamp: int) -> bool:
        """Return whether the block may contain only deposits, as the first block of each OP fork since Jovian."""
        forks = (self.jovian_time, self.karst_time, self.lagoon_time)
        return any(activation is not None and parent_timestamp < activation <= timestamp for activation in forks)

    def rules(self, timestamp: int) -> Rules:
        """Return the rules that are active at `timestamp`. Raises ValueError before Ecotone."""
        for rules, activation in (
            (LAGOON, self.lagoon_time),
            (KARST, self.karst_time),
            (OSAKA, self.osaka_time),
            (JOVIAN, self.jovian_time),
            (ISTHMUS, self.isthmus_time),
            (HOLOCENE, self.holocene_time),
            (GRANITE, self.granite_time),
            (FJORD, self.fjord_time),
            (ECOTONE, self.ecotone_time),
        ):
            if activation is not None and timestamp >= activation:
                return rules
        raise ValueError(f"cannot execute a block from before Ecotone (timestamp {timestamp})")

    @staticmethod
    def with_times(chain_id: int, times: Mapping[str, int | None], **constants: int) -> ChainSpec:
        """Build a spec from the given fork times (keys of FORK_TIMES), defaulting to the chain's known times."""
        known = dict(zip(FORK_TIMES, KNOWN_FORK_TIMES.get(chain_id, ()), strict=False))
        known["denim_time"] = KNOWN_DENIM_TIMES.get(chain_id)
        names = (*FORK_TIMES, "denim_time")
        chosen = {name: known.get(name) if times.get(name) is None else times[name] for name in names}
        return ChainSpec(chain_id=chain_id, **chosen, **constants)  # type: ignore[arg-type]

    @staticmethod
    def from_genesis(genesis: dict[str, Any]) -> ChainSpec:
        """Read the spec from an op-geth or op-reth genesis.

        Raises:
            ValueError: If the genesis predates Holocene or its fork times are inconsistent.
        """
        config = genesis["config"]
        timestamp = _parse_int(genesis.get("timestamp", 0))
        holocene = config.get("holoceneTime")
        if holocene is None or holocene > timestamp:
            raise ValueError("the genesis block must be Holocene or later")
        jovian, osaka, karst = (config.get(f"{fork}Time") for fork in ("jovian", "osaka", "karst"))
        if karst is not None and osaka not in (None, karst):
            raise ValueError(f"osakaTime ({osaka}) must equal karstTime ({karst}) or be omitted")
        newest = osaka if karst is None else karst
        if newest is not None and (jovian is None or newest < jovian):
            raise ValueError("Karst and Osaka cannot begin before Jovian; schedule Jovian no later than them")
        lagoon = config.get("lagoonTime")
        if lagoon is not None and (karst is None or lagoon < karst):
            raise ValueError("Lagoon cannot begin before Karst; schedule Karst no later than Lagoon")
        denim = (config.get("base") or {}).get("denim")
        if denim is not None and lagoon is not None:
            raise ValueError(
                "a chain has Lagoon or Denim, not both: they use the same address, 0x4200…0030, for different contracts"
            )
        if denim is not None and (jovian is None or denim < jovian):
            raise ValueError("Denim cannot begin before Jovian; schedule Jovian no later than Denim")
        optimism = config.get("optimism") or {}
        return ChainSpec(
            chain_id=config["chainId"],
            genesis_number=_parse_int(genesis.get("number") or 0),
            holocene_time=holocene,
            isthmus_time=config.get("isthmusTime"),
            jovian_time=jovian,
            osaka_time=osaka,
            karst_time=karst,
            lagoon_time=lagoon,
            denim_time=denim,
            skips_lost_time=bool(config.get("skipsLostTime")),
            is_dev_chain=config.get("devChain") is True,
            live_chain=ForkOrigin.from_genesis(genesis),
            eip1559_denominator=optimism.get("eip1559DenominatorCanyon", DEFAULT_EIP1559_DENOMINATOR),
            eip1559_elasticity=optimism.get("eip1559Elasticity", DEFAULT_EIP1559_ELASTICITY),
        )


def _parse_int(value: int | str) -> int:
    return int(value, 0) if isinstance(value, str) else value
