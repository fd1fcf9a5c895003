"""A Ray user's script: kill an actor with `ray.kill`, and wait until a new process responds under its name."""

import argparse
import os
import time

WAIT_S_MAX = 90.0
POLL_S = 0.1


def wait_for_new_process(name: str, old_pid: int) -> int:
    """Return the pid of the actor *name* once it differs from *old_pid* and `status` returns a status."""
    import ray

    deadline = time.monotonic() + WAIT_S_MAX
    last: object = None
    while time.monotonic() < deadline:
        try:
            actor = ray.get_actor(name)
            pid: int = ray.get(actor.__ray_call__.remote(lambda _: os.getpid()), timeout=WAIT_S_MAX)
            is_agent = name.startswith("host/")  # which has no status
            if pid != old_pid and (is_agent or ray.get(actor.status.remote(), timeout=WAIT_S_MAX) is not None):
                return pid
        except (ValueError, ray.exceptions.RayActorError) as error:
            last = error
        time.sleep(POLL_S)
    raise AssertionError(f"{name} did not return: {last}")


def main() -> None:
    import ray  # before the environment is set, as in a user's test

    parser = argparse.ArgumentParser()
    parser.add_argument("actor")
    parser.add_argument("no_restart", nargs="+", choices=("True", "False"))
    parser.add_argument("--connect", metavar="CLUSTER", help="connect in process, without `flashblocks env`")
    options = parser.parse_args()
    if options.connect:
        from flashblocks.actors.cluster.run_directory import RunDirectory
        from flashblocks.actors.local.ray_access import connect

        connect(RunDirectory(options.connect))
    else:
        ray.init(namespace=os.environ["RAY_NAMESPACE"])
    pid = wait_for_new_process(options.actor, 0)
    for no_restart in options.no_restart:
        ray.kill(ray.get_actor(options.actor), no_restart=no_restart == "True")
        pid = wait_for_new_process(options.actor, pid)


if __name__ == "__main__":
    main()
