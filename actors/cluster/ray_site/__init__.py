"""A directory for the ``PYTHONPATH`` of Ray's processes."""
