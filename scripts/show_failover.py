"""The entry point of `make trace`. Its imports take seconds, during which Ctrl-C must not print a traceback."""

import sys
from contextlib import suppress

with suppress(KeyboardInterrupt):
    from flashblocks.cli.failover_demo import main

    sys.exit(main())
