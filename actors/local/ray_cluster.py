"""All Ray calls of a single-machine cluster: start Ray, create the actors, connect to them, shut Ray down."""

import asyncio
import os
import signal
import threading
import time
from collections.abc import Callable, Collection, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import ray
from ray.job_config import JobConfig

from flashblocks.actors.cluster.plan import LOG_DIRECTORY, ComponentPlan
from flashblocks.actors.cluster.ray_actor import actor_class, create_wake_pipe, wake_actors
from flashblocks.actors.cluster.ray_environment import NAMESPACE, OBJECT_STORE_BYTES, disable_serialization_addons

UNLIMITED = -1
CREATE_CONCURRENCY = 8
REGISTER_S_MAX = 30.0  # matches Ray's own timeout
REGISTER_POLL_S = 0.01
GONE_S_MAX = 20.0
GONE_POLL_S = 0.05
BREAKPOINT_VARIABLE = "PYTHONBREAKPOINT"


class LocalRayCluster:
    """A private Ray instance on this machine, and the component actors that run in it."""

    def __init__(self, temp_dir: Path, pid_dir: Path, data_dir: Path, log_level: str) -> None:
        self._temp_dir = temp_dir
        self._pid_dir = pid_dir
        self._log_dir = data_dir / LOG_DIRECTORY
        self._log_level = log_level
        self.address = ""  # host:port of the GCS, once Ray has started
        self.dashboard_url: str | None = None
        self.runtime_env_of: Callable[[str], dict[str, Any]] = lambda actor_name: {}
        self._classes: dict[str, Any] = {}  # by component
        self._plans: dict[str, ComponentPlan] = {}  # by actor name
        self._actors: dict[str, Any] = {}  # by actor name; Ray kills an actor once no handle refers to it

    def start_fast(self, workers: int) -> None:
        """Like `start`, but patch Ray to skip its auxiliary processes. Takes 1–2 s."""
        disable_serialization_addons()
        with _patch_ray_startup():
            self.start(workers, dashboard=False)

    def start(self, workers: int, *, dashboard: bool, standard_port: bool = True) -> None:
        """Start unmodified Ray with *workers* prestarted workers. Ray's processes exit when this process does.

        After a failure the call may be retried, but the caller must first kill the processes that it started.

        Args:
            standard_port: Whether the dashboard may take Ray's standard port. Otherwise it takes any free one.
        """
        ray.shutdown()  # clear any state that an earlier attempt left in this process
        context = ray.init(
            address="local",
            num_cpus=workers,
            num_gpus=0,
            object_store_memory=OBJECT_STORE_BYTES,
            include_dashboard=dashboard,
            dashboard_host="127.0.0.1",
            dashboard_port=None if standard_port else 0,
            job_config=component_job_config(),
            configure_logging=False,
            log_to_driver=False,
            namespace=NAMESPACE,
            _node_ip_address="127.0.0.1",
            _temp_dir=str(self._temp_dir),
        )
        self.address = connected_address()
        self.dashboard_url = f"http://{context.dashboard_url}" if dashboard else None

    def create_actors(self, plan: Sequence[ComponentPlan]) -> None:
        """Create the actors of *plan* concurrently. Ray restarts each one without limit."""
        others = []
        self._plans.update({each.actor_name: each for each in plan})  # first, for `recreate_missing` after a failure
        for each in plan:
            if each.component in self._classes:
                others.append(each)
            else:
                self._create_actor(each)  # the first actor makes Ray export the class
        with ThreadPoolExecutor(CREATE_CONCURRENCY) as pool:  # creating a named actor takes two calls to Ray's GCS
            list(pool.map(self._create_actor, others))

    def _create_actor(self, plan: ComponentPlan) -> None:
        if plan.component not in self._classes:
            self._classes[plan.component] = ray.remote(actor_class(plan.component))
        actor = (
            self._classes[plan.component]
            .options(
                name=plan.actor_name,
                num_cpus=0,
                runtime_env=self.runtime_env_of(plan.actor_name),
                max_restarts=UNLIMITED,
                max_task_retries=UNLIMITED,  # so that `serve` runs again after every restart
            )
            .remote(
                plan.component,
                plan.settings,
                str(self._log_dir),
                self._log_level,
                str(self._pid_dir / plan.pid_file_name),
            )
        )
        self._actors[plan.actor_name] = actor
        actor.serve.remote()

    def recreate_missing(self, names: Collection[str]) -> None:
        """Create those of the actors *names* again that Ray has removed instead of restarting."""
        for name in set(names) - set(ray.util.list_named_actors()):
            self._create_actor(self._plans[name])

    def plans(self) -> list[ComponentPlan]:
        """Return the plans of all actors."""
        return list(self._plans.values())

    def remove_actors(self, names: Collection[str]) -> None:
        """Kill the actors *names* for good, and wait until their names are free."""
        self._kill(names)
        for name in names:
            del self._actors[name], self._plans[name]

    def recreate(self, names: Collection[str]) -> None:
        """Kill the actors *names* and create them again."""
        self._kill(names)
        self.recreate_missing(names)

    def _kill(self, names: Collection[str]) -> None:
        for name in names:
            ray.kill(self._actors[name])
        deadline = time.monotonic() + GONE_S_MAX
        while set(names) & set(ray.util.list_named_actors()) and time.monotonic() < deadline:
            time.sleep(GONE_POLL_S)

    async def stop_components(self, timeout_s: float, names: Collection[str] | None = None) -> None:
        """Stop the components *names*, by default all, gracefully. Wait at most *timeout_s*."""
        actors = dict(self._actors)
        stopping = [actors.pop(name) for name in list(actors if names is None else names)]
        if wake_actors(self._pid_dir) and actors:  # the others go back to sleep
            create_wake_pipe(self._pid_dir)
            for actor in actors.values():
                actor.serve.remote()
        if calls := [asyncio.wrap_future(actor.stop.remote().future()) for actor in stopping]:
            await asyncio.wait([asyncio.gather(*calls, return_exceptions=True)], timeout=timeout_s)

    def stop_polling_gcs(self) -> None:
        """Stop Ray's error-polling thread, which busy-loops (half a core or more) once the GCS has died."""
        ray._private.worker.global_worker.threads_stopped.set()

    def shutdown(self) -> None:
        """Shut Ray down (blocks for about 1.5 s)."""
        ray.shutdown()


def component_job_config() -> Any:
    """Return the configuration of a Ray job that creates components.

    Ray puts the driver's current directory first on the import path of a job's workers, except for a client job.
    """
    return JobConfig(_client_job=True)


def connected_address() -> str:
    """Return ``host:port`` of the Ray instance to which this process is connected, or "" if there is none."""
    return str(ray.get_runtime_context().gcs_address) if ray.is_initialized() else ""


def connect_driver(address: str, namespace: str) -> None:
    """Connect this process to the running Ray instance at *address*, with the current environment variables."""
    reload_environment()
    with _keeping_process_settings():
        ray.init(address=address, namespace=namespace, configure_logging=False, log_to_driver=False)


@contextmanager
def _keeping_process_settings() -> Iterator[None]:
    """Keep `ray.init` from taking over the signals and `breakpoint()` of a user's process, as it would for good."""
    constants: Any = ray._private.ray_constants
    was_disabled = constants.RAY_DISABLE_FAILURE_SIGNAL_HANDLER
    constants.RAY_DISABLE_FAILURE_SIGNAL_HANDLER = True
    on_sigterm = signal.getsignal(signal.SIGTERM)
    debugger = os.environ.get(BREAKPOINT_VARIABLE)
    try:
        yield
    finally:
        constants.RAY_DISABLE_FAILURE_SIGNAL_HANDLER = was_disabled
        if on_sigterm is not None and threading.current_thread() is threading.main_thread():
            signal.signal(signal.SIGTERM, on_sigterm)
        os.environ.pop(BREAKPOINT_VARIABLE, None)
        if debugger is not None:
            os.environ[BREAKPOINT_VARIABLE] = debugger


def disconnect_driver() -> None:
    """Disconnect this process from a Ray instance, which keeps running."""
    ray.shutdown()


def reload_environment() -> None:
    """Make Ray read again the variables that it reads only once: its token, and those of `LOCAL_CLIENT_ENVIRONMENT`.

    A test usually imports Ray before its cluster exists. Ray has no public API for this.
    """
    ray._raylet.Config.initialize("")
    ray._raylet.AuthenticationTokenLoader.instance().reset_cache()
    constants = ray._private.ray_constants
    constants.ENABLE_RAY_CLUSTER = constants.env_bool("RAY_ENABLE_WINDOWS_OR_OSX_CLUSTER", True)
    constants.RAY_ENABLE_UV_RUN_RUNTIME_ENV = constants.env_bool("RAY_ENABLE_UV_RUN_RUNTIME_ENV", True)


def find_actor(name: str, namespace: str) -> Any:
    """Return the handle of the actor *name*, or None if it does not exist."""
    try:
        return ray.get_actor(name, namespace=namespace)
    except ValueError:
        return None


@contextmanager
def _patch_ray_startup() -> Iterator[None]:
    """Patch Ray's startup to skip unused processes and its longest sleep. Ray has no options for this.

    The autoscaler, dashboard and log monitor each cost 2 s of CPU time.
    """
    node = ray._private.node.Node
    services = ray._private.services
    state = ray._private.state.GlobalState
    get_node = state.get_node

    def get_node_when_registered(self: Any, node_id: str) -> Any:
        # Ray's own function retries only after a full second.
        deadline = time.monotonic() + REGISTER_S_MAX
        while time.monotonic() < deadline and all(each["NodeID"] != node_id for each in self.node_table()):
            time.sleep(REGISTER_POLL_S)
        return get_node(self, node_id)

    replaced: list[tuple[Any, str, Any]] = [
        (node, "start_monitor", lambda self: None),
        (node, "start_log_monitor", lambda self: None),
        (services, "start_api_server", lambda *_, **__: (None, None)),
        (state, "get_node", get_node_when_registered),
    ]
    originals = [(where, name, getattr(where, name)) for where, name, _ in replaced]
    try:
        for where, name, function in replaced:
            setattr(where, name, function)
        yield
    finally:
        for where, name, function in originals:
            setattr(where, name, function)
