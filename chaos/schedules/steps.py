"""The steps of a schedule. Each is one call of a `Chain`'s fault, with a role in place of the victim.

`chain` is a `Chain` throughout this package, which `Chain` imports.
"""

from random import Random
from typing import Annotated, Any, ClassVar, Final, Literal, Self

import msgspec
from msgspec import Meta

from flashblocks.chaos.faults import network
from flashblocks.chaos.faults.link_rules import Impairment
from flashblocks.chaos.faults.on_hosts import host_faults_skip_reason
from flashblocks.chaos.faults.process import ACTORS, Component
from flashblocks.chaos.target import DrillError

LEADER: Final = "leader"
FOLLOWER: Final = "follower"
GROUP_ROLES: Final = (*[LEADER] * 6, *(f"{FOLLOWER}-{number}" for number in range(1, 5)))
"""The roles that are drawn. A repeated role is more likely."""
EDGE_ROLES: Final = ("proxy-0", "proxy-1", "rpc-0", "rpc-1", "ingress-0", "ingress-1")
EDGE_SHARE: Final = 0.2
HOLD_S_MIN: Final = 1.0
HOLD_S_MAX: Final = 5.0
RESTART_S: Final = 3.0
"""How long a kill counts as in effect."""
TRANSFER_S: Final = 1.0
SLOW_EFFECTS: Final[tuple[dict[str, Any], ...]] = ({"delay_ms": 40}, {"delay_ms": 250}, {"loss": 0.02}, {"loss": 0.2})
SCHEDULE_S_MAX: Final = 30 * 86_400
ONE_GROUP: Final = "the cluster has only one group"

Offset = Annotated[float, Meta(ge=0, le=SCHEDULE_S_MAX)]
Duration = Annotated[float, Meta(gt=0, le=SCHEDULE_S_MAX)]
GroupRole = Annotated[str, Meta(pattern=r"^(leader|follower-[1-9][0-9]?)$")]
Role = Annotated[str, Meta(pattern=r"^(leader|follower-[1-9][0-9]?|(proxy|rpc|ingress)-[0-9])$")]


class Excused(DrillError):
    """Other faults have made a step impossible."""


class Step(
    msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True, forbid_unknown_fields=True, tag_field="fault"
):
    """A fault that starts `at` seconds into its schedule. `hit` and `skipped` record what became of it."""

    weight: ClassVar[int]
    """How often the kind is drawn."""
    at: Offset
    role: GroupRole
    hit: str = ""
    skipped: str = ""

    @classmethod
    def kind(cls) -> str:
        """Return the name of the `Chain`'s method."""
        return str(cls.__struct_config__.tag)

    @classmethod
    def draw(cls, random: Random, at: float) -> Self:
        """Return a random step of this kind."""
        raise NotImplementedError

    @property
    def lasts_s(self) -> float:
        """How long the fault is in effect."""
        return float(getattr(self, "seconds", RESTART_S))

    @property
    def end(self) -> float:
        """The offset at which the fault ends."""
        return self.at + self.lasts_s

    def arguments(self) -> dict[str, Any]:
        """Return the fields of the kind that differ from their defaults."""
        fields = msgspec.to_builtins(self).items()
        return {name: value for name, value in fields if name not in ("fault", *Step.__struct_fields__)}

    def requirement(self) -> tuple[str, ...]:
        """Return a key that is equal for the steps that have the same `refusal`."""
        return self.kind(), *(name for name in self.arguments() if name != "direction")

    def refusal(self, chain: Any) -> str | None:
        """Return why the cluster cannot have this fault, or None if it can."""
        return None

    def inject(self, chain: Any, victim: str) -> Any:
        """Inject the fault into what the role means now. Return its `ActiveFault` if it has to be lifted."""
        return getattr(chain, self.kind())(victim, **self.arguments())

    def __str__(self) -> str:
        arguments = (
            f"{name}={'+'.join(v) if isinstance(v, tuple | list) else v}" for name, v in self.arguments().items()
        )
        victim = f"{self.role} ({self.hit})" if self.hit not in ("", self.role) else self.role
        text = " ".join([f"{self.at:6.1f} s ", self.kind(), victim, *arguments])
        return f"{text}; skipped: {self.skipped}" if self.skipped else text


class Signal(Step, frozen=True, kw_only=True):
    """A signal to some `components` of a group, by default all, or to an edge component."""

    role: Role
    components: tuple[Component, ...] = ()

    def __post_init__(self) -> None:
        if self.components and not self.role.startswith((LEADER, FOLLOWER)):
            raise ValueError(f"{self.role} is one process; name components only for the leader or a follower")


class Kill(Signal, frozen=True, kw_only=True, tag="kill"):
    """See `Chain.kill`."""

    weight = 5

    @classmethod
    def draw(cls, random: Random, at: float) -> Self:
        """Return a kill of random processes."""
        return cls(at=at, **_draw_processes(random))

    def inject(self, chain: Any, victim: str) -> None:
        """Kill the processes."""
        chain.kill(victim, *self.components)


class Hang(Signal, frozen=True, kw_only=True, tag="hang"):
    """See `Chain.hang`."""

    weight = 4
    seconds: Duration

    @classmethod
    def draw(cls, random: Random, at: float) -> Self:
        """Return a hang of random processes."""
        return cls(at=at, seconds=_draw_seconds(random), **_draw_processes(random))

    def inject(self, chain: Any, victim: str) -> Any:
        """Stop the processes."""
        return chain.hang(victim, *self.components, seconds=self.seconds)


class Transfer(Step, frozen=True, kw_only=True, tag="transfer"):
    """See `Chain.transfer`. The leader chooses its successor."""

    weight = 2
    role: Literal["leader"]

    @classmethod
    def draw(cls, random: Random, at: float) -> Self:
        """Return a transfer."""
        return cls(at=at, role=LEADER)

    @property
    def lasts_s(self) -> float:
        """How long a transfer counts as in effect."""
        return TRANSFER_S

    def refusal(self, chain: Any) -> str | None:
        """Return a reason if no other group could lead."""
        return None if len(chain.groups()) > 1 else ONE_GROUP

    def inject(self, chain: Any, victim: str) -> None:
        """Transfer the leadership. Raises Excused if that fails while another fault has an effect."""
        for is_last_try in (False, True):
            try:
                chain.transfer()
                return
            except DrillError as error:
                if chain.is_disturbed():
                    raise Excused(str(error)) from None
                if is_last_try:
                    raise
            chain.wait_until_healthy()  # the last fault's victim may have recovered only just now


class Partition(Step, frozen=True, kw_only=True, tag="partition"):
    """See `Chain.partition`."""

    weight = 4
    seconds: Duration
    from_: Literal["edge"] | None = None
    direction: Literal["both", "in", "out"] = "both"

    @classmethod
    def draw(cls, random: Random, at: float) -> Self:
        """Return a partition of a random group from the others or from the edge, both ways or one way."""
        return cls(
            at=at,
            role=random.choice(GROUP_ROLES),
            seconds=_draw_seconds(random),
            from_="edge" if random.random() < EDGE_SHARE else None,
            direction=random.choice(("both", "both", "in", "out")),
        )

    def refusal(self, chain: Any) -> str | None:
        """Return why links cannot be cut."""
        return _probe_links(chain, network.CUT, self.from_)


class Slow(Step, frozen=True, kw_only=True, tag="slow"):
    """See `Chain.slow`."""

    weight = 2
    seconds: Duration
    to: Literal["edge"] | None = None
    delay_ms: float = 0.0
    loss: float = 0.0
    mbit: float | None = None

    def __post_init__(self) -> None:
        network.parse_impairment(self.delay_ms, self.loss, self.mbit)

    @classmethod
    def draw(cls, random: Random, at: float) -> Self:
        """Return a delay or a loss. A limit of bandwidth would have an effect only under some loads."""
        effect = random.choice(SLOW_EFFECTS)
        to: Literal["edge"] | None = "edge" if random.random() < EDGE_SHARE else None
        return cls(at=at, role=random.choice(GROUP_ROLES), seconds=_draw_seconds(random), to=to, **effect)

    def refusal(self, chain: Any) -> str | None:
        """Return why links cannot be slowed in this way."""
        return _probe_links(chain, network.parse_impairment(self.delay_ms, self.loss, self.mbit), self.to)


class PowerOff(Step, frozen=True, kw_only=True, tag="power_off"):
    """See `Chain.power_off`."""

    weight = 2
    role: Role
    seconds: Duration

    @classmethod
    def draw(cls, random: Random, at: float) -> Self:
        """Return the loss of a random group."""
        return cls(at=at, role=random.choice(GROUP_ROLES), seconds=_draw_seconds(random))

    @property
    def lasts_s(self) -> float:
        """How long the victims are off, and then take to restart."""
        return self.seconds + RESTART_S

    def refusal(self, chain: Any) -> str | None:
        """Return why the hosts would refuse."""
        return host_faults_skip_reason(chain.target)


AnyStep = Kill | Hang | Transfer | Partition | Slow | PowerOff
KINDS: Final[dict[str, type[AnyStep]]] = {kind.kind(): kind for kind in AnyStep.__args__}


def _draw_seconds(random: Random) -> float:
    return round(random.uniform(HOLD_S_MIN, HOLD_S_MAX), 1)


def _draw_processes(random: Random) -> dict[str, Any]:
    if random.random() < EDGE_SHARE:
        return {"role": random.choice(EDGE_ROLES)}
    count = random.choice((0, 1, 1, 1, 2))  # none stands for the whole group
    return {"role": random.choice(GROUP_ROLES), "components": tuple(random.sample(ACTORS, count))}


def _probe_links(chain: Any, impairment: Impairment, peer: str | None) -> str | None:
    """Have every host prepare a link fault, which changes nothing, and return the reason of one that refuses."""
    if peer is None and len(chain.groups()) == 1:
        return ONE_GROUP
    first, *others = dict.fromkeys(entry.instance for entry in chain.target.endpoints().components())
    fault = network.SlowLink(chain.target, [first], others, impairment)
    try:
        chain.loop.run(fault.prepare())
    except DrillError as error:
        return str(error)
    finally:
        fault.abandon()
    return None
