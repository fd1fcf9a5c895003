"""The builder's sans-I/O logic: flashblock scheduling, transaction selection and the payload job's state machine."""
