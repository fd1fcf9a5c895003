"""Tells a flood that a slow machine could not keep up with from one that harmed the cluster."""

import re

from flashblocks.chaos.faults.client_floods import FLOOD_S

SLOWNESS = re.compile(r"not served: (p99 between two flashblocks|no flashblock for|\d+ transactions waited more)")


def is_only_slowed_by_flood(result: dict) -> bool:
    """Return whether a flood's drill missed only its time limits, and users were served during the flood.

    A flood keeps the cores busy that the whole cluster shares, so these times follow the machine's speed.
    """
    return (
        bool(result["violations"])
        and all(map(SLOWNESS.match, result["violations"]))
        and not result["doubts"]
        and result["longest_silence_ms"] < 1000 * FLOOD_S / 2
        and (result["wait_ms_max"] or 0) < 1000 * FLOOD_S * 3 / 4
    )
