"""Users' own drills: the `drill` decorator, and the loading of a file for `flashblocks drill run FILE.py`."""

import importlib.util
import inspect
import sys
import traceback
from collections.abc import Callable
from pathlib import Path
from typing import overload

from flashblocks.chaos.chain import Chain, Expectation
from flashblocks.chaos.drills.definition import Drill, Scenario
from flashblocks.chaos.expectation import StreamExpectation
from flashblocks.chaos.target import DrillError

MODULE_PREFIX = "flashblocks_drills_"

DrillFunction = Callable[[Chain], object]


@overload
def drill(function: DrillFunction, /) -> Drill: ...
@overload
def drill(*, expect: Expectation) -> Callable[[DrillFunction], Drill]: ...
def drill(
    function: DrillFunction | None = None, /, *, expect: Expectation = StreamExpectation.CONTINUES
) -> Drill | Callable[[DrillFunction], Drill]:
    """Turn a function that takes a `Chain` into a drill. It runs inside `checked`, and an exception fails the drill."""

    def define(function: DrillFunction) -> Drill:
        if inspect.iscoroutinefunction(function) or inspect.isgeneratorfunction(function):
            raise TypeError(f"{function.__name__} must be a plain function, because calling it would not run its body")
        summary = (inspect.getdoc(function) or function.__name__).splitlines()[0].removesuffix(".")
        return Drill(
            # The module's name keeps a function such as `transfer` apart from the built-in drill.
            name=f"{function.__module__.removeprefix(MODULE_PREFIX)}.{function.__name__}",
            title=summary,
            row="custom",
            fault=Scenario(function),
            expect=StreamExpectation(expect),
            groups_min=1,
        )

    return define if function is None else define(function)


def is_drill_file(argument: str) -> bool:
    """Return whether a command-line argument has the form FILE.py or FILE.py:FUNCTION."""
    return argument.endswith(".py") or ".py:" in argument


def load_drills(argument: str) -> list[Drill]:
    """Run FILE.py and return its drills, or only the one named in FILE.py:FUNCTION.

    Raises:
        DrillError: If the file is missing, raises an exception, or has no such drill.
    """
    file, _, wanted = (argument, "", "") if argument.endswith(".py") else argument.rpartition(":")
    path = Path(file).absolute()
    spec = importlib.util.spec_from_file_location(MODULE_PREFIX + path.stem.replace(",", "_"), path)
    if spec is None or spec.loader is None or not path.is_file():
        raise DrillError(f"{file}: no such file")
    module = sys.modules[spec.name] = importlib.util.module_from_spec(spec)
    sys.path.insert(0, str(path.parent))  # as for a script, so that the file can import its neighbours
    try:
        spec.loader.exec_module(module)
    except Exception as error:
        frames = [frame for frame in traceback.extract_tb(error.__traceback__) if frame.filename == str(path)]
        lines = [*traceback.format_list(frames), *traceback.format_exception_only(error)]
        raise DrillError(f"{file} could not be loaded:\n{''.join(lines).rstrip()}") from None
    drills = {name: value for name, value in vars(module).items() if isinstance(value, Drill)}
    if not drills:
        raise DrillError(f"{file} has no drill; decorate a function with @drill from flashblocks.chaos.api")
    if wanted and wanted not in drills:
        raise DrillError(f"{file} has no drill named {wanted!r}; choose from {', '.join(drills)}")
    return [drills[wanted]] if wanted else list(drills.values())
