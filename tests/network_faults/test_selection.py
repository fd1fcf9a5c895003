import pytest

from flashblocks.network_faults.selection import Draws, InvalidSelection, Selection, parse_selection

KNOWN = ("one", "two")


@pytest.mark.parametrize(
    ("parameters", "expected"),
    [
        ({}, None),
        ({"faults": ""}, None),
        ({"faults": "two"}, Selection(("two",), 0.2, 0)),
        ({"faults": "two, one,two,", "rate": "1", "seed": "7"}, Selection(("one", "two"), 1.0, 7)),
        ({"faults": "all", "rate": "0"}, Selection(KNOWN, 0.0, 0)),
    ],
)
def test_parses_faults_rate_and_seed(parameters, expected):
    assert parse_selection(parameters, KNOWN) == expected


@pytest.mark.parametrize(
    ("parameters", "text"),
    [
        ({"faults": "one,three"}, "unknown fault 'three'; choose from one, two, all"),
        *(({"faults": "one", "rate": rate}, "rate must be") for rate in ("2", "-0.1", "nan", "often", "")),
        *(({"faults": "one", "seed": seed}, "seed must be") for seed in ("-1", "1.5", "x", "9" * 21, "²")),
    ],
)
def test_rejects_mistakes(parameters, text):
    with pytest.raises(InvalidSelection, match=text):
        parse_selection(parameters, KNOWN)


def outcomes(selection, fault="one"):
    draws = Draws(selection)
    return [draws.occurs(fault) for _ in range(1000)]


def test_draws_follow_the_seed_and_the_rate():
    assert (
        outcomes(Selection(KNOWN, 0.2, 1))
        == outcomes(Selection(("one",), 0.2, 1))
        != outcomes(Selection(KNOWN, 0.2, 2))
    )
    assert 160 < sum(outcomes(Selection(KNOWN, 0.2, 1))) < 240
    assert all(outcomes(Selection(KNOWN, 1.0))) and not any(outcomes(Selection(KNOWN, 0.0)))
    assert not any(outcomes(Selection(("two",), 1.0)))
