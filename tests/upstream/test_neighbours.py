"""The conductor names what is wrong with the configuration of upstream's programs."""

import asyncio
import re

import pytest

from flashblocks.actors.conductor.neighbours import FIRST_CHECK_S
from tests.upstream.runner import on_stacks

pytestmark = pytest.mark.extended

UNSUITABLE = {
    "peer_urls": None,
    "peer_execution_urls": None,
    "rollup_boost_debug_url": None,
    "block_time_s": 1,
    "healthcheck_interval_s": 1.0,
}


async def flags_named(stack):
    async def find():
        return [re.search(r"--[\w.-]+\w", each)[0] for each in (await stack.status("a"))["problems"]]

    return await stack.until(find, "a problem is reported")


@on_stacks()
async def test_stack_of_the_how_to_has_no_problem(stack):
    await stack.start_conductors()
    await asyncio.sleep(2 * FIRST_CHECK_S)
    assert [(await stack.status(group))["problems"] for group in stack.groups] == [[]] * 3


@on_stacks(groups="ab", client_apis=("eth",), conductor=UNSUITABLE)
async def test_each_missing_api_and_setting_is_named_with_its_flag(stack):
    await stack.start("a/conductor")
    assert await flags_named(stack) == [
        "--block-time-s",
        "--http.api",
        "--rollup-boost-debug-url",
        "--peer-urls",
        "--peer-execution-urls",
        "--healthcheck.interval",
    ]


@on_stacks(groups="a")
async def test_op_node_that_does_not_use_a_conductor_is_named(stack):
    stack.options.conductor["op_node_url"] = stack.url("verifier/op-node")
    await stack.start("a/conductor")
    assert await flags_named(stack) == ["--sequencer.enabled"]


@on_stacks(groups="a", has_admin_api=False)
async def test_op_node_without_the_admin_api_is_named(stack):
    await stack.start("a/conductor")
    assert await flags_named(stack) == ["--rpc.enable-admin"]
