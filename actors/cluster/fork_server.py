"""Runs `local.fast_start.worker_server`. In a rollout, a supervisor of 0.7.0 starts it under this name."""

import runpy

if __name__ == "__main__":
    runpy.run_module("flashblocks.actors.local.fast_start.worker_server", run_name="__main__")
