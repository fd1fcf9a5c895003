"""A core's story: a record of its recent events and actions, for reading an incident or replaying it.

A story starts with a copy of the core's state. Its file has one JSON value per line: the core first, then each step.
Object identity is preserved by numbering objects, because cores match a response to its request by identity.

The steps of a file can be read by every later release. The core is private state, so a replay needs the same commit.
"""

import math
from collections import Counter, deque
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import is_dataclass
from enum import Enum
from importlib import import_module, resources
from typing import Any, Final, NamedTuple

import msgspec

from flashblocks.wire.bounded_dict import BoundedDict

STEPS_PER_SEGMENT: Final = 2048
SEGMENT_BYTES_MAX: Final = 1024 * 1024
"""Default maximum bytes of flashblocks and payloads that one segment keeps in memory. Two segments are kept."""
SIZE_CHECK_INTERVAL_STEPS: Final = 16
VERSION: Final = 2
V1_TYPES_FILE: Final = "story_v1_types.json"
"""Maps each type in the steps of a version 1 file to its stable name and its renamed fields or enum members."""
STABLE_NAMES: Final = {
    "flashblocks.conductor.successors.Successor": "flashblocks.conductor.candidates.Candidate",
    "flashblocks.conductor.successors.PeerReport": "flashblocks.conductor.candidates.PeerReport",
    "flashblocks.conductor.successors.Readiness": "flashblocks.conductor.candidates.Readiness",
    "flashblocks.conductor.successors.Voter": "flashblocks.conductor.candidates.Voter",
    "flashblocks.op_node.driver.ResumePoint": "flashblocks.op_node.driver.OpenBlock",
    "flashblocks.replicated_state.state.CommittedFlashblocks": "flashblocks.replicated_state.state.OpenBlock",
    "flashblocks.rollup_boost.selection.PayloadSummary": "flashblocks.rollup_boost.selection.PayloadCandidate",
    "flashblocks.wire.restart_detector.RestartDetector": "flashblocks.websocket_proxy.restart_detector.RestartDetector",
    "flashblocks.wire.restart_detector.SuspectedRestart": (
        "flashblocks.websocket_proxy.restart_detector.CandidateStream"
    ),
}
"""A file names a type by the path under which it was first released. These types have since been renamed or moved."""
_CURRENT_NAMES: Final = {stable: current for current, stable in STABLE_NAMES.items()}
CORE_PACKAGES: Final = (
    "flashblocks.conductor.",
    "flashblocks.op_node.",
    "flashblocks.rollup_boost.",
    "flashblocks.websocket_proxy.",
    "flashblocks.wire.restart_detector",
)
"""Packages whose objects are mutable core state and are copied at the start of a segment."""
ALLOWED_PACKAGES: Final = (*CORE_PACKAGES, "flashblocks.replicated_state.", "flashblocks.wire.")
"""Packages whose types a story file may name."""
REQUEST_FIELDS: Final = ("request",)
"""Names of the event fields that refer to the request being answered."""
INT_MAX: Final = 2**63 - 1
CANNOT_REPLAY: Final = "the saved core does not match this code; replay the file with the commit that wrote it"


class Step(NamedTuple):
    """One step of a core: its time, event, extra argument (or None), random numbers used and resulting actions."""

    now: float
    event: Any
    context: Any
    random_values: tuple[float, ...]
    actions: list[Any]


class Story:
    """The last few thousand steps of one core, which holds this object as its `story` attribute.

    Args:
        size_of: Returns the number of bytes that an event keeps in memory.
        random: Returns random numbers from 0 to 1.
        omitted_fields: Fields whose bytes are not written to the file. A step that reads them cannot be replayed.
        segment_bytes_max: The total of `size_of` at which a new segment starts.
    """

    def __init__(
        self,
        core: Any,
        size_of: Callable[[Any], int],
        random: Callable[[], float] = lambda: 0.0,
        omitted_fields: Sequence[str] = (),
        segment_bytes_max: int = SEGMENT_BYTES_MAX,
    ) -> None:
        self._core = core
        self._segment_bytes_max = segment_bytes_max
        self._size_of = size_of
        self._random = random
        self._omitted_fields = omitted_fields
        self._random_values: tuple[float, ...] = ()
        self._segments: list[tuple[Any, list[tuple[Any, ...]]]] = []
        self._steps: list[tuple[Any, ...]] = []
        self._bytes = 0
        self.is_full = True
        """Whether a new segment must be started before the next step."""

    def random(self) -> float:
        """Return a random number from 0 to 1 and record it for replay."""
        self._random_values = *self._random_values, self._random()
        return self._random_values[-1]

    def start_segment(self) -> None:
        """Start a new segment with a copy of the core, dropping all but the previous segment."""
        self._steps = []
        self._bytes = 0
        self.is_full = False
        self._segments = [*self._segments[-1:], (_copy(self._core, {}), self._steps)]

    def record(self, now: float, event: Any, context: Any, actions: list[Any]) -> None:
        """Record one step."""
        steps = self._steps
        steps.append((now, event, context, self._random_values, actions))
        if self._random_values:
            self._random_values = ()
        if len(steps) % SIZE_CHECK_INTERVAL_STEPS == 0:
            self._bytes += sum(self._size_of(step[1]) for step in steps[-SIZE_CHECK_INTERVAL_STEPS:])
            self.is_full = len(steps) >= STEPS_PER_SEGMENT or self._bytes > self._segment_bytes_max

    def encode_lines(self, clock_offset_s: float = 0.0, pause: Callable[[], None] = lambda: None) -> Iterator[bytes]:
        """Return the lines of the story file. `clock_offset_s` is the wall clock minus the clock of the steps.

        The iterator reads only immutable data, so another thread may consume it. It calls `pause` before each
        object, because one line can have megabytes.
        """
        if not self._segments:
            self.start_segment()
        core = self._segments[0][0]
        steps = [step for _, steps in self._segments for step in steps]
        return _encode_lines(core, steps, clock_offset_s, _Encoder(self._omitted_fields, pause))


def _encode_lines(
    core: Any, steps: Iterable[tuple[Any, ...]], clock_offset_s: float, encoder: _Encoder
) -> Iterator[bytes]:
    yield msgspec.json.encode({"version": VERSION, "ahead_s": clock_offset_s, "core": encoder.encode(core)})
    for step in steps:
        yield msgspec.json.encode([encoder.encode(part) for part in step])


def read_story(lines: Iterable[bytes | str]) -> tuple[Any, list[Step], float]:
    """Decode a story file into the initial core, the steps, and the wall clock offset in seconds.

    The core is None if its types have changed so that it cannot be rebuilt. The steps can be read regardless.

    Raises:
        ValueError: If the lines are not a story file of a supported version.
    """
    decoded: list[Any] = [msgspec.json.decode(line) for line in lines if line.strip()]
    header = decoded[0] if decoded and isinstance(decoded[0], dict) else {}
    if header.get("version") not in (1, VERSION):
        raise ValueError(f"not a story file of version 1 to {VERSION}")
    decoder = _Decoder(load_v1_types() if header["version"] == 1 else None)
    core = decoder.decode_core(header["core"])
    return core, [Step(*(decoder.decode(part) for part in step)) for step in decoded[1:]], float(header["ahead_s"])


def replay(core: Any, steps: Iterable[Step]) -> Iterator[tuple[Step, list[Any]]]:
    """Replay recorded steps on a core, yielding each step with the actions that the core returns now.

    The core creates new request objects, so recorded responses are rewritten to refer to those.

    Raises:
        ValueError: If the core could not be rebuilt, or lacks state that this code needs.
    """
    if core is None:
        raise ValueError(CANNOT_REPLAY)
    requests: dict[int, Any] = {}
    for step in steps:
        core.story = NullStory(iter(step.random_values).__next__)
        event = step.event
        for name in REQUEST_FIELDS:
            if (request := getattr(event, name, None)) is not None and id(request) in requests:
                event = msgspec.structs.replace(event, **{name: requests[id(request)]})
        extra_arguments = () if step.context is None else (step.context,)
        try:
            actions = core.step(event, *extra_arguments, step.now)
        except AttributeError as error:
            raise ValueError(f"{CANNOT_REPLAY} ({error})") from error
        requests |= {id(then): now for then, now in zip(step.actions, actions, strict=False)}
        yield step, actions


class NullStory:
    """A story that records nothing, for cores whose story is never read."""

    is_full = False

    def __init__(self, random: Callable[[], float]) -> None:
        self.random = random

    def record(self, now: float, event: Any, context: Any, actions: list[Any]) -> None:
        """Discard the step."""


def _attributes(value: Any) -> Iterator[tuple[str, Any]]:
    """Return an object's attributes as pickle sees them, so that a class can omit values that it recomputes."""
    # A frozen dataclass with slots would give its values without their names.
    state: Any = object.__getstate__(value) if is_dataclass(value) else value.__getstate__()
    attributes = state[1] if isinstance(state, tuple) else state or {}
    return ((name, each) for name, each in attributes.items() if name != "story")


def _is_mutable_state(value: Any) -> bool:
    """Return whether the value is mutable core state that must be copied; all other values are immutable."""
    if isinstance(value, msgspec.Struct):
        return not value.__struct_config__.frozen
    return (
        type(value).__module__.startswith(CORE_PACKAGES) and not isinstance(value, Enum | tuple) and not callable(value)
    )


def _bounded(size_max: int, items: Iterable[tuple[Any, Any]]) -> BoundedDict[Any, Any]:
    bounded = BoundedDict[Any, Any](size_max)
    bounded.update(items)
    return bounded


def _copy(value: Any, known: dict[int, Any]) -> Any:
    match value:
        case deque():
            return deque((_copy(each, known) for each in value), value.maxlen)
        case list() | set():
            return type(value)(_copy(each, known) for each in value)
        case BoundedDict():
            return _bounded(value.size_max, ((key, _copy(each, known)) for key, each in value.items()))
        case dict():
            return type(value)({key: _copy(each, known) for key, each in value.items()})
    if not _is_mutable_state(value):
        return value
    if id(value) not in known:
        if isinstance(value, msgspec.Struct):
            fields = {name: _copy(getattr(value, name), known) for name in value.__struct_fields__}
            known[id(value)] = type(value)(**fields)
            return known[id(value)]
        instance = known[id(value)] = object.__new__(type(value))
        for name, each in _attributes(value):
            object.__setattr__(instance, name, _copy(each, known))
    return known[id(value)]


class _Encoder:
    """Convert values to JSON-compatible form. An object that occurs again is written as its number."""

    def __init__(self, omitted_fields: Sequence[str], pause: Callable[[], None]) -> None:
        self._pause = pause
        self._omitted_fields = omitted_fields
        self._known: dict[int, tuple[int, Any]] = {}

    def encode(self, value: Any) -> Any:
        match value:
            case None | bool() | int() if not isinstance(value, Enum):
                return value if value is None or abs(value) <= INT_MAX else {"int": str(value)}
            case Enum():
                return {"enum": _stable_name(type(value)), "name": value.name}
            case float():
                return value if math.isfinite(value) else {"float": str(value)}
            case str():
                return value if value[:2] != "0x" else {"text": value}
            case bytes():
                return "0x" + value.hex()
            case tuple():
                return [self.encode(each) for each in value]
            case deque():
                return {"deque": [self.encode(each) for each in value], "maxlen": value.maxlen}
            case list() | set():
                return {type(value).__name__: [self.encode(each) for each in value]}
            case dict():
                pairs = [[self.encode(key), self.encode(each)] for key, each in value.items()]
                if isinstance(value, BoundedDict):
                    return {"dict": pairs, "size_max": value.size_max}
                return {"counter" if isinstance(value, Counter) else "dict": pairs}
        if callable(value) and not isinstance(value, msgspec.Struct):
            return None
        return self._object(value)

    def _object(self, value: Any) -> dict[str, Any]:
        if id(value) in self._known:
            return {"#": self._known[id(value)][0]}
        self._pause()
        number = len(self._known)
        self._known[id(value)] = number, value
        if isinstance(value, msgspec.Struct):
            fields = {name: getattr(value, name) for name in value.__struct_fields__}
            fields |= {name: b"" for name in self._omitted_fields if isinstance(fields.get(name), bytes)}
        else:
            fields = dict(_attributes(value))
        return {
            "#": number,
            "is": _stable_name(type(value)),
            **{name: self.encode(each) for name, each in fields.items()},
        }


class _Decoder:
    """Rebuild values from the output of `_Encoder`.

    A value of an unknown type becomes None, and unknown fields are dropped. `v1_types` is for version 1.
    """

    def __init__(self, v1_types: Mapping[str, tuple[str, Mapping[str, str]]] | None) -> None:
        self._v1_types = v1_types
        self._known: dict[int, Any] = {}
        self._core_objects: dict[int, Any] = {}
        """The encoded objects within the core by number. Steps refer to some, even if the core cannot be rebuilt."""
        self._has_unknown_types = False

    def decode_core(self, encoded: Any) -> Any:
        """Return the core, or None if it does not fit the current types."""
        self._core_objects = dict(_numbered_objects(encoded))
        try:
            core = self.decode(encoded)
        except AttributeError, KeyError, TypeError:
            return None
        return None if self._has_unknown_types else core

    def decode(self, encoded: Any) -> Any:
        match encoded:
            case {"#": number} if number in self._known:
                return self._known[number]
            case {"#": number, "is": name}:
                return self._object(number, name, {key: encoded[key] for key in encoded if key not in ("#", "is")})
            case str() if encoded[:2] == "0x":
                return bytes.fromhex(encoded[2:])
            case list():
                return tuple(self.decode(each) for each in encoded)
            case {"enum": name, "name": member}:
                return self._enum_member(name, member)
            case {"float": text}:
                return float(text)
            case {"int": text}:
                return int(text)
            case {"text": text}:
                return text
            case {"deque": values, "maxlen": maxlen}:
                return deque(map(self.decode, values), maxlen)
            case {"list": values}:
                return [self.decode(each) for each in values]
            case {"set": values}:
                return {self.decode(each) for each in values}
            case {"dict": pairs, "size_max": size_max}:
                return _bounded(size_max, map(self.decode, pairs))
            case {"dict": pairs} | {"counter": pairs}:
                instance = {self.decode(key): self.decode(each) for key, each in pairs}
                return Counter(instance) if "counter" in encoded else instance
            case {"#": number}:
                return self.decode(self._core_objects[number])
        return encoded

    def _find(self, type_name: str) -> tuple[Any, Mapping[str, str]]:
        """Return a type, or None, and the current names of its renamed fields or members."""
        name, renamed = (type_name, {}) if self._v1_types is None else self._v1_types.get(type_name, ("", {}))
        kind = resolve_type(name) if name else None
        self._has_unknown_types |= kind is None
        return kind, renamed

    def _enum_member(self, type_name: str, member: str) -> Any:
        kind, renamed = self._find(type_name)
        return None if kind is None else kind[renamed.get(member, member)]

    def _object(self, number: int, type_name: str, fields: dict[str, Any]) -> Any:
        kind, renamed = self._find(type_name)
        fields = {renamed.get(name, name): each for name, each in fields.items()}
        if kind is None:
            self._known[number] = None
            for each in fields.values():
                self.decode(each)  # a step may refer to an object that is defined in here
            return None
        # A file of an earlier release may have fields that a type has lost since.
        if issubclass(kind, msgspec.Struct):
            values = {name: self.decode(each) for name, each in fields.items()}
            instance = self._known[number] = kind(
                **{name: values[name] for name in kind.__struct_fields__ if name in values}
            )
            return instance
        instance = self._known[number] = object.__new__(kind)
        for name, each in fields.items():
            object.__setattr__(instance, name, self.decode(each))
        return instance


def _numbered_objects(encoded: Any) -> Iterator[tuple[int, Any]]:
    """Yield the number and the encoded form of each object that is defined within an encoded value."""
    if isinstance(encoded, dict):
        if "is" in encoded:
            yield encoded["#"], encoded
        encoded = list(encoded.values())
    if isinstance(encoded, list):
        for each in encoded:
            yield from _numbered_objects(each)


def load_v1_types() -> Mapping[str, tuple[str, Mapping[str, str]]]:
    """Return the content of `V1_TYPES_FILE`."""
    content = resources.files("flashblocks").joinpath(V1_TYPES_FILE).read_bytes()
    return msgspec.json.decode(content, type=dict[str, tuple[str, dict[str, str]]])


def _stable_name(kind: type) -> str:
    path = f"{kind.__module__}.{kind.__qualname__}"
    return STABLE_NAMES.get(path, path)


def resolve_type(stable_name: str) -> Any:
    """Return the type that a file names, or None if it no longer exists."""
    module, _, kind = _CURRENT_NAMES.get(stable_name, stable_name).rpartition(".")
    if not module.startswith(ALLOWED_PACKAGES):
        raise ValueError(f"story file names a type outside the allowed packages: {stable_name}")
    try:
        return getattr(import_module(module), kind, None)
    except ModuleNotFoundError:
        return None
