"""All Ray calls of a single-machine cluster: start Ray, create the actors, stop them, shut Ray down."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import ray

from flashblocks.actors.cluster.plan import LOG_DIRECTORY, ComponentPlan
from flashblocks.actors.cluster.ray_actor import ComponentActor, ShutdownPipe
from flashblocks.actors.cluster.ray_environment import OBJECT_STORE_BYTES, disable_serialization_addons

NAMESPACE = "flashblocks"
UNLIMITED = -1
CREATE_CONCURRENCY = 8
REGISTER_S_MAX = 30.0  # matches Ray's own timeout
REGISTER_POLL_S = 0.01


class LocalRayCluster:
    """A private Ray instance on this machine, and the component actors that run in it."""

    def __init__(self, temp_dir: Path, pid_dir: Path, data_dir: Path, log_level: str) -> None:
        self._temp_dir = temp_dir
        self._pid_dir = pid_dir
        self._log_dir = data_dir / LOG_DIRECTORY
        self._log_level = log_level
        self._shutdown_pipe: ShutdownPipe | None = None
        self._actor_class: Any = ray.remote(ComponentActor)
        self._actors: list[Any] = []  # Ray kills an actor once no handle refers to it
        self._blocking_calls: list[Any] = []

    def start(self, workers: int, *, full_ray: bool) -> None:
        """Start Ray (blocks for 1–2 s). Ray's processes exit when this process does.

        After a failure the call may be retried, but the caller must first kill the processes that it started.

        Args:
            workers: Number of worker processes to prestart.
            full_ray: Whether to start unpatched Ray, with all of its auxiliary processes.
        """
        disable_serialization_addons()
        ray.shutdown()  # clear any state that an earlier attempt left in this process
        if full_ray:
            return self._init(workers)
        with _patch_ray_startup():
            self._init(workers)

    def _init(self, workers: int) -> None:
        ray.init(
            address="local",
            num_cpus=workers,
            num_gpus=0,
            object_store_memory=OBJECT_STORE_BYTES,
            include_dashboard=False,
            configure_logging=False,
            log_to_driver=False,
            namespace=NAMESPACE,
            _node_ip_address="127.0.0.1",
            _temp_dir=str(self._temp_dir),
        )

    def create_actors(self, plan: Sequence[ComponentPlan]) -> None:
        """Create the actors of *plan* concurrently. Ray restarts each one without limit."""
        self._shutdown_pipe = self._shutdown_pipe or ShutdownPipe(self._pid_dir)

        def create_one(each: ComponentPlan) -> None:
            actor: Any = self._actor_class.options(
                name=each.actor_name,
                num_cpus=0,
                max_restarts=UNLIMITED,
                max_task_retries=UNLIMITED,  # so that `block_until_stopped` runs again after every restart
            ).remote(
                each.component,
                each.settings,
                str(self._log_dir),
                self._log_level,
                str(self._pid_dir / each.pid_file_name),
            )
            self._actors.append(actor)
            self._blocking_calls.append(actor.block_until_stopped.remote())

        others = list(plan)
        if not self._actors:
            create_one(others.pop(0))  # the first actor makes Ray export the class
        with ThreadPoolExecutor(CREATE_CONCURRENCY) as pool:  # creating a named actor takes two calls to Ray's GCS
            list(pool.map(create_one, others))

    async def stop_components(self, timeout_s: float) -> int:
        """Stop all components gracefully and return how many stopped within *timeout_s*."""
        if self._shutdown_pipe is None:
            return 0
        self._shutdown_pipe.close()
        done, _ = await asyncio.wait(
            [asyncio.wrap_future(call.future()) for call in self._blocking_calls], timeout=timeout_s
        )
        return sum(1 for each in done if each.exception() is None)

    def stop_polling_gcs(self) -> None:
        """Stop Ray's error-polling thread, which busy-loops (half a core or more) once the GCS has died."""
        ray._private.worker.global_worker.threads_stopped.set()

    def shutdown(self) -> None:
        """Shut Ray down (blocks for about 1.5 s)."""
        ray.shutdown()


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
