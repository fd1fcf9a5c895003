"""Tests of Hypothesis state machines, which cost too much for the quick tier at their full number of examples."""

import pytest
from hypothesis import settings
from hypothesis.stateful import run_state_machine_as_test

QUICK_EXAMPLES = 6


def state_machine_test(machine, examples, steps):
    """Return a test that runs a few examples in the quick tier, and all of them in the extended one."""

    @pytest.mark.parametrize("count", [QUICK_EXAMPLES, pytest.param(examples, marks=pytest.mark.extended)])
    def test(count):
        limits = settings(max_examples=count, stateful_step_count=steps, deadline=None)
        run_state_machine_as_test(machine, settings=limits)

    return test
