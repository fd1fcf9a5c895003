"""`Schedule`, a list of timed faults that is drawn from a seed or read from a file."""

import json
import math
from collections.abc import Iterable
from pathlib import Path
from random import Random
from typing import Annotated, Final, Self

import msgspec

from flashblocks.chaos.schedules.steps import KINDS, SCHEDULE_S_MAX, AnyStep, Offset
from flashblocks.wire.durable import write_file

SCHEDULE_FILE: Final = "schedule.json"
PAUSE_S_MIN: Final = 0.3
PAUSE_S_MAX: Final = 3.0


class Schedule(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True, forbid_unknown_fields=True):
    """The faults that `Chain.play` injects. Unlike a simulator's `FaultPlan`, a step spells out all its parameters."""

    seed: int | None = None
    seconds: Offset = 0.0
    """The least time that playing takes."""
    ends_on_time: bool = False
    """Whether the steps that have not begun after `seconds` are left out. A replay needs every step, however late."""
    best_effort: bool = False
    """Whether the faults that a cluster cannot have are left out. Otherwise the schedule is refused."""
    call: Annotated[int, msgspec.Meta(ge=1)] = 1
    """Which of a test's calls of `play` a replay replaces."""
    steps: tuple[AnyStep, ...]

    @classmethod
    def random(
        cls,
        seed: int,
        seconds: float | None = None,
        *,
        count: int | None = None,
        faults: Iterable[str] | None = None,
        at_once: int = 2,
    ) -> Self:
        """Draw faults for `seconds`, or `count` of them, of which up to `at_once` overlap.

        `faults` names the kinds. By default, they are all that the cluster can have.
        """
        kinds = _choose_kinds(faults)
        if (seconds is None) == (count is None):
            raise ValueError("give either `seconds` or `count`")
        for name, value in {"seconds": seconds, "count": count, "at_once": at_once}.items():
            if value is not None and not 0 < value <= SCHEDULE_S_MAX:
                raise ValueError(f"{name} must be greater than 0 and at most {SCHEDULE_S_MAX}, not {value}")
        random = Random(seed)
        free_at = [0.0] * at_once  # each lane has one fault at a time
        steps: list[AnyStep] = []
        while len(steps) < (count or math.inf) and min(free_at) < (seconds or math.inf):
            lane = free_at.index(min(free_at))
            (kind,) = random.choices(kinds, [kind.weight for kind in kinds])
            step = kind.draw(random, round(free_at[lane] + random.uniform(PAUSE_S_MIN, PAUSE_S_MAX), 1))
            free_at[lane] = step.end
            if step.end <= (seconds or math.inf):
                steps.append(step)
        if not steps:
            raise ValueError(f"no fault of seed {seed} fits into {seconds} s; give the schedule more `seconds`")
        return cls(
            seed=seed,
            seconds=seconds or 0.0,
            ends_on_time=count is None,
            best_effort=faults is None,
            steps=tuple(steps),
        )

    def __post_init__(self) -> None:
        msgspec.structs.force_setattr(self, "steps", tuple(sorted(self.steps, key=lambda step: step.at)))

    @classmethod
    def load(cls, path: str | Path) -> Self:
        """Read a file that `save` has written. Raises OSError, or ValueError with the place of the mistake."""
        try:
            return msgspec.convert(json.loads(Path(path).read_bytes()), cls)
        except ValueError as error:
            raise ValueError(
                f"{path} is not a valid schedule: {error}; see Schedules in docs/reference/python-api.md"
            ) from None

    def save(self, path: str | Path) -> None:
        """Write the schedule as JSON, with one step on each line."""
        fields = msgspec.to_builtins(self)
        steps = ",\n".join(f"    {json.dumps(step)}" for step in fields.pop("steps"))
        head = "".join(f'  "{name}": {json.dumps(value)},\n' for name, value in fields.items())
        write_file(Path(path), f'{{\n{head}  "steps": [\n{steps}\n  ]\n}}\n'.encode())

    def __str__(self) -> str:
        return "\n".join(map(str, self.steps))


def _choose_kinds(faults: Iterable[str] | None) -> list[type[AnyStep]]:
    """Return the kinds in a fixed order, so that a set of names gives the same schedule in every process."""
    names = set(KINDS if faults is None else [faults] if isinstance(faults, str) else faults)
    if not names or not names <= KINDS.keys():
        raise ValueError(f"faults must be some of {', '.join(KINDS)}, not {sorted(names - KINDS.keys())}")
    return [kind for name, kind in KINDS.items() if name in names]
