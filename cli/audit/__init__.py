"""``flashblocks audit``: the check of any network's preconfirmations, with or without faults."""
