"""Runs one test on the doubles, and also on the real programs if they are on the PATH."""

import asyncio
import inspect
import shutil
from functools import partial

import pytest

from tests.upstream.double_stack import DoubleStack
from tests.upstream.real_stack import PROGRAMS, RealStack
from tests.upstream.stack import Options
from tests.virtual_clock import World

DOUBLES = pytest.param("doubles")
REAL = pytest.param("real", marks=(pytest.mark.long, pytest.mark.cluster, pytest.mark.timeout(1200)))


async def run_on(stack, test):
    async with stack.cleanup:
        await stack.start_all()
        await test(stack)


def run_on_doubles(test, directory, options):
    world = World()
    world.run(run_on(DoubleStack(world, directory, options), test))


def on_stacks(*kinds, **options):
    """Turn an async test whose first parameter is `stack` into one for each kind. Its conductors are not started."""

    def decorate(test):
        def run(kind, tmp_path, **arguments):
            if kind == "doubles":
                run_on_doubles(partial(test, **arguments), tmp_path, Options(**options))
            elif missing := [each for each in PROGRAMS if shutil.which(each) is None]:
                pytest.skip(f"no {', '.join(missing)} on the PATH")
            else:
                asyncio.run(run_on(RealStack(tmp_path, Options(**options)), partial(test, **arguments)))

        names = ["kind", "tmp_path", *list(inspect.signature(test).parameters)[1:]]
        run.__signature__ = inspect.Signature(
            [inspect.Parameter(each, inspect.Parameter.KEYWORD_ONLY) for each in names]
        )
        run.__doc__ = test.__doc__
        return pytest.mark.parametrize("kind", kinds or (DOUBLES, REAL))(run)

    return decorate
