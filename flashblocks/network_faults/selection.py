"""Which faults a client has asked for in its URL, and the seeded draws that decide when each occurs."""

from collections import Counter
from collections.abc import Mapping, Sequence
from difflib import get_close_matches
from hashlib import sha256
from typing import Final

import msgspec

HEADER: Final = "X-Flashblocks-Faults"
ALL: Final = "all"
RATE_DEFAULT: Final = 0.2
SEED_DIGITS_MAX: Final = 20
QUOTED_CHARACTERS_MAX: Final = 40
PARAMETERS: Final = ("faults", "rate", "seed", "client")
SIMILARITY_MIN: Final = 0.7


class InvalidSelection(ValueError):
    """The URL's parameters are wrong; the message says how."""


class Selection(msgspec.Struct, frozen=True):
    """The faults to inject, and the share of their opportunities at which they occur."""

    faults: tuple[str, ...]
    rate: float = RATE_DEFAULT
    seed: int = 0


def parse_selection(parameters: Mapping[str, str], known: Sequence[str]) -> Selection | None:
    """Parse `faults`, `rate` and `seed`. Return None if no fault is named, and raise InvalidSelection on a mistake."""
    names = [name for each in parameters.get("faults", "").split(",") if (name := each.strip())]
    for name in names:
        if name != ALL and name not in known:
            raise InvalidSelection(
                f"unknown fault {name[:QUOTED_CHARACTERS_MAX]!r}; choose from {', '.join(known)}, {ALL}"
            )
    try:
        rate = float(parameters.get("rate", RATE_DEFAULT))
    except ValueError:
        rate = -1.0
    if not 0 <= rate <= 1:
        raise InvalidSelection("rate must be a number from 0 to 1")
    seed = parameters.get("seed", "0")
    if not (seed.isascii() and seed.isdigit() and len(seed) <= SEED_DIGITS_MAX):
        raise InvalidSelection(f"seed must be a whole number of at most {SEED_DIGITS_MAX} digits")
    return Selection(tuple(name for name in known if ALL in names or name in names), rate, int(seed)) if names else None


def parse_url_selection(pairs: Sequence[tuple[str, str]], known: Sequence[str]) -> Selection | None:
    """Like `parse_selection`, for a URL's query. Also reject a mistyped or repeated parameter.

    A parameter that does not resemble those of the faults is ignored, because it may be meant for a reverse proxy.
    """
    parameters = dict(pairs)
    counts = Counter(name for name, _ in pairs)
    for name, value in parameters.items():
        if name in PARAMETERS:
            if counts[name] > 1:
                raise InvalidSelection(f"{name} may be given only once")
        elif meant := "faults" if names_faults(name, value, known) else "faults" in parameters and _similar(name):
            raise InvalidSelection(f"unknown parameter {name[:QUOTED_CHARACTERS_MAX]!r}; did you mean {meant}?")
    return parse_selection(parameters, known)


def names_faults(name: str, value: str, known: Sequence[str]) -> bool:
    """Return whether a URL's parameter is `faults`, or is meant to be, judging by its name or its value."""
    return (name[:1] in ("f", "F") and _similar(name) == "faults") or set((value or name).split(",")) <= set(known)


def _similar(name: str) -> str:
    found = get_close_matches(name[:QUOTED_CHARACTERS_MAX].lower(), PARAMETERS, n=1, cutoff=SIMILARITY_MIN)
    return found[0] if found else ""


class Draws:
    """One sequence of draws for each fault, so that the opportunities for one fault do not shift another's."""

    def __init__(self, selection: Selection) -> None:
        self._selection = selection
        self._counts = Counter[str]()
        self._periods: dict[str, tuple[float, bool]] = {}  # when it began, and whether the fault occurs in it

    def occurs(self, fault: str) -> bool:
        """Return whether a fault occurs at its next opportunity."""
        if fault not in self._selection.faults:
            return False
        self._counts[fault] += 1
        digest = sha256(f"{self._selection.seed} {fault} {self._counts[fault]}".encode()).digest()
        return int.from_bytes(digest[:4], "big") < self._selection.rate * 2**32

    def lasting_since(self, fault: str, now: float, period_s: float) -> float | None:
        """Draw once per period for a fault that lasts. Return when it began, or None if it does not occur now."""
        if fault not in self._periods or now >= self._periods[fault][0] + period_s:
            self._periods[fault] = now, self.occurs(fault)
        began_at, occurs = self._periods[fault]
        return began_at if occurs else None
