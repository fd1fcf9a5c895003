"""Runs `local/fast_start/worker_launcher.py` for a running 0.2.0 cluster whose installation was upgraded in place."""

import os
import runpy

if __name__ == "__main__":
    runpy.run_path(os.path.join(os.path.dirname(__file__), "../local/fast_start/worker_launcher.py"), None, "__main__")
