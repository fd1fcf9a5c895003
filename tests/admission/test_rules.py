"""Each row of the table of rules, with every combination of the facts that it does not name."""

from itertools import product

import pytest

from flashblocks.admission.rules import Context, Decision, decide

NEW = {"replaces_or_fills_gap": False}
ROWS = {
    "replaces or fills a gap": ({"replaces_or_fills_gap": True}, Decision.ADMIT),
    "neither room nor a place": (NEW | {"has_room": False, "has_place": False}, Decision.BUSY),
    **{
        f"{way}, {name}": (NEW | {way: True} | facts, decision)
        for way in ("has_room", "has_place")
        for name, facts, decision in (
            ("stranded", {"is_stranded": True, "was_held": False}, Decision.HOLD),
            ("still stranded", {"is_stranded": True, "was_held": True}, Decision.NONCE_GAP),
            ("not stranded", {"is_stranded": False}, Decision.ADMIT),
        )
    },
}


@pytest.mark.parametrize("row", ROWS)
def test_row_decides_whatever_the_other_facts_are(row: str) -> None:
    facts, decision = ROWS[row]
    others = [name for name in Context.__struct_fields__ if name not in facts]
    for values in product((False, True), repeat=len(others)):
        assert decide(Context(**facts, **dict(zip(others, values, strict=True)))) is decision
