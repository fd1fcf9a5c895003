"""The builder's sans-I/O logic: flashblock scheduling, transaction selection and the payload job's state machine.

`best_transactions`, `packing` and `bundles` select transactions within the shares of `budget`. `flashblock_builder` and
`core` build and encode a flashblock at the times of `schedule` and `pacing`. `actors.builder` runs and streams a build.
"""
