"""Tells a flood that a slow machine could not keep up with from one that harmed the cluster."""

from flashblocks.chaos.faults.client_floods import FLOOD_S


def is_only_slowed_by_flood(result: dict) -> bool:
    """Return whether a flood's drill missed its interval of 1 s and nothing else, and the stream went on in the flood.

    A flood keeps the cores busy that the whole cluster shares, so the interval follows the machine's speed.
    """
    return (
        [text.startswith("not served: p99 between two flashblocks") for text in result["violations"]] == [True]
        and not result["doubts"]
        and result["longest_silence_ms"] < 1000 * FLOOD_S / 2
    )
