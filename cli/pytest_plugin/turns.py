"""The part of the pytest plugin that takes turns with other workers, jobs and drills on a running cluster.

A test holds the turn from its first use of a chain until its reports are complete. A fixture that uses a chain holds it
until its teardown, because it may have changed the chain's state, or hold a fault.
"""

from __future__ import annotations

import sys
import threading
from collections.abc import Generator, Iterator
from contextlib import contextmanager, nullcontext
from functools import partial
from typing import TYPE_CHECKING, Any

import pytest

from flashblocks.chaos.observers import OBSERVERS, ChainObserver

if TYPE_CHECKING:
    from pluggy import Result

    from flashblocks.chaos.chain import Chain
    from flashblocks.cli.pytest_plugin.cleanup import CleanupPlugin

FIXTURE = "flashblocks"


class TurnPlugin(ChainObserver):
    """Takes the turn for the test or the fixture that is running, and hands it over between tests."""

    def __init__(self, config: pytest.Config, cleanup: CleanupPlugin) -> None:
        self._config = config
        self._cleanup = cleanup
        self._item: pytest.Item | None = None
        self._timeout: Any = None  # pytest-timeout's settings, while its timer runs
        self._attached: Chain | None = None
        self._setting_up: list[object] = []
        self._held_by: dict[object, set[Chain]] = {}  # by live fixture
        self._used: set[Chain] = set()
        self._is_attaching = False
        self.unrecovered: set[Chain] = set()
        """The chains that were not healthy at the end of their last turn."""
        OBSERVERS.append(self)
        config.add_cleanup(lambda: OBSERVERS.remove(self))

    @contextmanager
    def attaching(self) -> Iterator[None]:
        """Note that the block opens the chain of the fixture `flashblocks`, which does not hold the turn itself."""
        self._is_attaching = True
        try:
            yield
        finally:
            self._is_attaching = False

    def on_used(self, chain: Chain) -> None:
        """Take the turn for a chain that a test or a fixture opens."""
        if self._is_attaching:
            self._attached = chain
        else:
            self.on_call(chain)

    def on_call(self, chain: Chain) -> None:
        """Take the turn for the running test, and for the fixtures that are being set up."""
        if self._item is None or chain.turn is None:
            return
        self._used.add(chain)
        for fixture in self._setting_up:
            self._held_by[fixture].add(chain)
        if chain.turn.is_needed:
            with self.timeout_paused():
                chain.take_turn(f"pytest's {self._item.nodeid}", self._say)

    def on_closing(self, chain: Chain) -> None:
        """Forget a chain, whose turn ends with it."""
        self._used.discard(chain)
        if chain is self._attached:
            self._attached = None

    @pytest.hookimpl(hookwrapper=True, tryfirst=True)  # outside pytest-timeout's timer
    def pytest_runtest_protocol(self, item: pytest.Item) -> Generator[None, Result[Any]]:
        """Hand over the turns that no fixture holds, once their clusters have recovered."""
        self._item = item
        outcome = yield
        self._item = None
        if outcome.excinfo is None:  # otherwise the session is ending, as after Ctrl-C
            for chain in self._used.difference(*self._held_by.values()):
                self._hand_over(chain)

    @pytest.hookimpl(hookwrapper=True)
    def pytest_fixture_setup(
        self, fixturedef: pytest.FixtureDef[Any], request: pytest.FixtureRequest
    ) -> Generator[None, Result[Any]]:
        """Let a fixture hold the turn of each chain that it uses."""
        fixture = object()
        self._held_by[fixture] = set()
        request.addfinalizer(partial(self._held_by.pop, fixture))
        self._setting_up.append(fixture)
        try:
            if self._attached is not None and FIXTURE in fixturedef.argnames:
                self.on_call(self._attached)
            yield
        finally:
            self._setting_up.remove(fixture)

    @pytest.hookimpl(tryfirst=True)
    def pytest_runtest_call(self, item: pytest.Item) -> None:
        """Take the turn for a test that has the fixture."""
        if self._attached is not None and FIXTURE in getattr(item, "fixturenames", ()):
            self.on_call(self._attached)

    @pytest.hookimpl(optionalhook=True, tryfirst=True)
    def pytest_timeout_set_timer(self, settings: Any) -> None:
        """Note that pytest-timeout starts its timer."""
        self._timeout = settings

    @pytest.hookimpl(optionalhook=True, tryfirst=True)
    def pytest_timeout_cancel_timer(self) -> None:
        """Note that pytest-timeout stops its timer."""
        self._timeout = None

    @contextmanager
    def timeout_paused(self) -> Iterator[None]:
        """Stop pytest-timeout's timer, and start it anew afterwards. Only the main thread can do that."""
        item = self._item
        settings = self._timeout if threading.current_thread() is threading.main_thread() else None
        if settings is not None:
            self._config.hook.pytest_timeout_cancel_timer(item=item)
        try:
            yield
        finally:
            if settings is not None:
                self._config.hook.pytest_timeout_set_timer(item=item, settings=settings)

    def _hand_over(self, chain: Chain) -> None:
        from flashblocks.chaos.target import DrillError

        self._used.discard(chain)
        if chain.turn is None or not chain.turn.is_held:
            return
        try:
            self._cleanup.wait_for_recovery(chain)
        except DrillError as error:
            self.unrecovered.add(chain)
            self._say(f"the cluster {chain.name} has not recovered: {error}")
        finally:
            chain.turn.release()

    def _say(self, text: str) -> None:
        """Print a line at once, although the test's output is captured. An xdist worker has no other channel."""
        capture: Any = self._config.pluginmanager.get_plugin("capturemanager")
        with capture.global_and_fixture_disabled() if capture else nullcontext():
            print(f"\nflashblocks: {text}", file=sys.stderr, flush=True)
