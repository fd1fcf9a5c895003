"""Sans-I/O core of rollup-boost: flashblock validation and submission, getPayload handling and health."""
