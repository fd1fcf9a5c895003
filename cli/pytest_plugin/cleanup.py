"""The part of the pytest plugin that undoes what a test or a fixture has done with the chaos API, on any chain.

A fault ends with the test or the fixture that injected it, and the connection to Ray with the last one that asked for
an actor, unless the suite keeps a handle. A cleanup that fails is an error of that test.
"""

from __future__ import annotations

import gc
import weakref
from collections.abc import Generator
from contextlib import ExitStack
from dataclasses import dataclass, field
from functools import partial
from typing import TYPE_CHECKING, Any

import pytest

from flashblocks.chaos.observers import OBSERVERS, ChainObserver

if TYPE_CHECKING:
    from pluggy import Result

    from flashblocks.chaos.chain import Chain
    from flashblocks.chaos.fault_lifecycle import FaultLifecycle


@dataclass(eq=False)
class _Scope:
    """What a test's body, or a fixture's setup and teardown, has done."""

    faults: dict[Chain, list[FaultLifecycle]] = field(default_factory=dict)
    uses_ray: bool = False


class CleanupPlugin(ChainObserver):
    """Attributes faults and actors to the test or the fixture that is running."""

    def __init__(self, config: pytest.Config) -> None:
        self._open: list[_Scope] = []
        self._running: list[_Scope] = []  # a test or a fixture can request another fixture while it runs
        self._is_connected = False
        self._handles: list[weakref.ref[Any]] = []  # those that the current test and its fixtures have asked for
        self._earlier_handles: list[weakref.ref[Any]] = []
        self._disturbed: set[str] = set()  # the clusters that may not have recovered yet
        self._lasting: dict[str, list[FaultLifecycle]] = {}  # by cluster, which may have several `Chain`s
        OBSERVERS.append(self)
        config.add_cleanup(lambda: OBSERVERS.remove(self))

    def on_injected(self, chain: Chain, fault: FaultLifecycle) -> None:
        """Attribute the fault."""
        self._disturbed.add(chain.name)
        if fault.fault.hold_s:
            self._lasting[chain.name] = [*self._held(chain), fault]
        if self._running:
            self._running[-1].faults.setdefault(chain, []).append(fault)

    def on_actor(self, chain: Chain) -> None:
        """Attribute the connection to Ray. One that was made while collecting the tests lasts for the session."""
        if not self._running:
            self._open.append(_Scope())
        (self._running or self._open)[-1].uses_ray = self._is_connected = True
        self._disturbed.add(chain.name)

    def on_handle(self, handle: Any) -> None:
        """Stay connected while the suite keeps the handle. A call to it would otherwise start another Ray instance."""
        self._handles.append(weakref.ref(handle))

    def wait_for_recovery(self, chain: Chain) -> None:
        """Wait until the cluster is healthy, if it has had a fault, and no fixture still holds one.

        Raises:
            ClusterError: If it does not recover.
        """
        # A test that has an actor's handle may have called `ray.kill`.
        if (chain.name in self._disturbed or self._is_connected) and not self._held(chain):
            self._disturbed.discard(chain.name)
            chain.wait_for_survivors()

    @pytest.hookimpl(hookwrapper=True)
    def pytest_fixture_setup(self, request: pytest.FixtureRequest) -> Generator[None, Result[Any]]:
        """Undo a fixture's faults after its teardown. Finalizers run in reverse order, and that is one of them."""
        scope = self._enter()
        request.addfinalizer(partial(self._leave, scope))
        yield
        self._running.remove(scope)
        request.addfinalizer(partial(self._running.append, scope))

    @pytest.hookimpl(hookwrapper=True)
    def pytest_runtest_call(self) -> Generator[None, Result[None]]:
        """Undo a test's faults before its fixtures are torn down."""
        scope = self._enter()
        outcome = yield
        try:
            self._leave(scope)
        except Exception as error:
            error.__context__ = outcome.exception
            outcome.force_exception(error)

    @pytest.hookimpl(hookwrapper=True)
    def pytest_runtest_teardown(self) -> Generator[None, Result[None]]:
        """Disconnect from Ray after a test's teardown, which may still use the test's actors."""
        yield
        self._disconnect_if_unused()

    @pytest.hookimpl(tryfirst=True)
    def pytest_runtest_makereport(self, call: pytest.CallInfo[None]) -> None:
        """Forget the handles of a test that has failed. pytest keeps its traceback, and with it its variables."""
        if call.excinfo is not None:
            self._handles.clear()

    @pytest.hookimpl(tryfirst=True)
    def pytest_runtest_setup(self) -> None:
        """Disconnect if only the previous test's arguments had a handle. They outlast its teardown."""
        self._earlier_handles = [each for each in (*self._earlier_handles, *self._handles) if each() is not None]
        self._handles = []
        self._disconnect_if_unused()

    def _disconnect_if_unused(self) -> None:
        if not self._is_connected or any(scope.uses_ray for scope in self._open):
            return
        gc.collect()
        if all(each() is None for each in (*self._earlier_handles, *self._handles)):
            from flashblocks.actors.local import ray_access

            self._is_connected = False
            ray_access.disconnect()

    def _held(self, chain: Chain) -> list[FaultLifecycle]:
        return [each for each in self._lasting.get(chain.name, ()) if each.is_in_effect()]

    def _enter(self) -> _Scope:
        scope = _Scope()
        self._open.append(scope)
        self._running.append(scope)
        return scope

    def _leave(self, scope: _Scope) -> None:
        """Undo the scope's faults. One that cannot be undone does not stop the others."""
        self._open.remove(scope)
        self._running.remove(scope)
        with ExitStack() as stack:
            for chain, faults in scope.faults.items():
                stack.callback(chain.abandon_faults, faults)
