"""Runs one test on the doubles, and also on the real programs if they are on the PATH.

Each kind of stack comes twice: at Jovian with op-geth and our builder, and at Karst with op-reth and op-rbuilder.
A test can also ask for the real rollup-boost between the doubles, which needs only that program.
"""

import asyncio
import inspect
import shutil
from functools import partial

import pytest
from msgspec.structs import replace

from tests.support.virtual_clock import World
from tests.upstream.boost_stack import BoostStack
from tests.upstream.double_stack import DoubleStack
from tests.upstream.real_stack import RealStack, private_network, required_programs
from tests.upstream.stack import Options

DOUBLES = "doubles"
REAL = "real"
REAL_BOOST = "real-rollup-boost"
REAL_MARKS = pytest.mark.release, pytest.mark.cluster, pytest.mark.timeout(1200)
MARKS = {DOUBLES: (), REAL: REAL_MARKS, REAL_BOOST: REAL_MARKS}
BUILDERS = {"op-geth": "built-in", "op-reth": "op-rbuilder"}


def usual_options(client):
    return Options(client=client, builder=BUILDERS[client], has_req_resp=client == "op-geth")


async def run_on(stack, test):
    async with stack.cleanup:
        await stack.start_all()
        return await test(stack)


def run_on_doubles(test, directory, options):
    world = World()
    world.run(run_on(DoubleStack(world, directory, options), test))


def run_on_real_programs(test, directory, options, kind=REAL):
    programs = required_programs(options) if kind == REAL else ["rollup-boost"]
    if missing := [each for each in programs if shutil.which(each) is None]:
        pytest.skip(f"no {', '.join(missing)} on the PATH")
    try:
        network = private_network()
    except PermissionError:
        pytest.skip("a network namespace needs root; try: unshare -rn pytest")
    with network:
        asyncio.run(run_on((RealStack if kind == REAL else BoostStack)(directory, options), test))


def on_stacks(*kinds, **options):
    """Turn an async test whose first parameter is `stack` into one for each kind. Its conductors are not started."""

    def decorate(test):
        def run(kind, client, tmp_path, **arguments):
            chosen = replace(usual_options(client), **options)
            run_test = run_on_doubles if kind == DOUBLES else partial(run_on_real_programs, kind=kind)
            run_test(partial(test, **arguments), tmp_path, chosen)

        names = ["kind", "client", "tmp_path", *list(inspect.signature(test).parameters)[1:]]
        run.__signature__ = inspect.Signature(
            [inspect.Parameter(each, inspect.Parameter.KEYWORD_ONLY) for each in names]
        )
        run.__doc__ = test.__doc__
        clients = [options["client"]] if "client" in options else BUILDERS
        chosen_kinds = kinds or (DOUBLES, REAL)
        stacks = [pytest.param(kind, client, marks=MARKS[kind]) for kind in chosen_kinds for client in clients]
        return pytest.mark.parametrize(("kind", "client"), stacks)(run)

    return decorate
