"""Drawing a schedule from a seed, and its file."""

import json

import pytest

from flashblocks.chaos.api import Schedule
from flashblocks.chaos.schedules.steps import KINDS
from tests.support.seeds import seeds


def most_at_once(schedule):
    return max(sum(other.at <= step.at < other.end for other in schedule.steps) for step in schedule.steps)


@pytest.mark.parametrize("at_once", [1, 2, 4])
def test_faults_overlap_as_asked_and_end_in_time(at_once):
    for seed in seeds(1, 5):
        schedule = Schedule.random(seed=seed, seconds=200, at_once=at_once)
        assert most_at_once(schedule) == at_once
        assert 180 < max(step.end for step in schedule.steps) <= schedule.seconds == 200


def test_seed_decides_the_schedule_but_the_order_of_the_kinds_does_not():
    schedule = Schedule.random(7, count=30, faults=["kill", "hang"])
    assert schedule == Schedule.random(7, count=30, faults=("hang", "kill"))
    assert schedule.steps != Schedule.random(8, count=30, faults=["kill", "hang"]).steps
    assert (len(schedule.steps), {step.kind() for step in schedule.steps}) == (30, {"kill", "hang"})


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ({}, "either `seconds` or `count`"),
        ({"seconds": 9, "count": 3}, "either `seconds` or `count`"),
        ({"seconds": float("inf")}, "seconds must be greater than 0"),
        ({"seconds": float("nan")}, "seconds must be greater than 0"),
        ({"seconds": 0.5}, "no fault of seed 1 fits"),
        ({"count": 3, "at_once": 0}, "at_once must be greater than 0"),
        ({"count": 3, "faults": ["kill", "crash"]}, "some of kill, hang, .* not .'crash'"),
        ({"count": 3, "faults": []}, "some of kill, hang"),
    ],
)
def test_bad_argument_is_named(arguments, message):
    with pytest.raises(ValueError, match=message):
        Schedule.random(1, **arguments)


@pytest.mark.parametrize(
    "rewrite",
    [
        pytest.param(str.encode, id="as saved"),
        pytest.param(lambda text: text.replace("\n", "\r\n").encode("utf-8-sig"), id="Notepad"),
        pytest.param(lambda text: text.encode("utf-16"), id="PowerShell"),
        pytest.param(lambda text: json.dumps(json.loads(text), indent="\t", sort_keys=True).encode(), id="formatted"),
    ],
)
def test_file_has_a_line_for_each_step_and_survives_an_editor(rewrite, tmp_path):
    schedule = Schedule.random(3, count=200)
    assert {step.kind() for step in schedule.steps} == KINDS.keys()
    path = tmp_path / "schedule.json"
    schedule.save(path)
    assert sum('"fault"' in line for line in path.read_text().splitlines()) == 200
    path.write_bytes(rewrite(path.read_text()))
    assert Schedule.load(path) == schedule


def test_step_that_was_appended_by_hand_is_played_at_its_time(tmp_path):
    steps = [{"at": 5, "fault": "kill", "role": "rpc-0"}, {"at": 1, "fault": "hang", "role": "leader", "seconds": 2}]
    (tmp_path / "mine.json").write_text(json.dumps({"steps": steps}))
    assert str(Schedule.load(tmp_path / "mine.json")) == "   1.0 s  hang leader seconds=2.0\n   5.0 s  kill rpc-0"


@pytest.mark.parametrize(
    ("step", "message"),
    [
        ('"fault": "kil", "role": "leader"', r"'kil' - at `\$.steps\[0\].fault`"),
        ('"fault": "hang", "role": "leader"', "missing required field `seconds`"),
        ('"fault": "hang", "role": "leader", "seconds": NaN', r"steps\[0\].seconds"),
        ('"fault": "hang", "role": "leader", "seconds": "1,5"', "Expected `float`, got `str`"),
        ('"fault": "kill", "role": "leader", "seconds": 2', "unknown field `seconds`"),
        ('"fault": "kill", "role": "sequencer-1"', r"leader\|follower.*steps\[0\].role"),
        ('"fault": "kill", "role": "leader", "components": ["geth"]', "'geth'"),
        ('"fault": "kill", "role": "rpc-0", "components": ["builder"]', "rpc-0 is one process"),
        ('"fault": "partition", "role": "rpc-0", "seconds": 2', r"steps\[0\].role"),
        ('"fault": "slow", "role": "leader", "seconds": 2', "a slow link needs `delay_ms`"),
        ('"fault": "kill", "role": "leader",', "line 2 column"),
    ],
)
def test_mistake_in_a_file_is_located(step, message, tmp_path):
    (tmp_path / "mine.json").write_text(f'{{"steps": [\n{{"at": 1, {step}}}]}}')
    with pytest.raises(ValueError, match=f"mine.json is not a valid schedule: .*{message}"):
        Schedule.load(tmp_path / "mine.json")
