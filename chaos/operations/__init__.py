"""The `operations` drill: a seeded sequence of operator commands on a temporary cluster, checked after each step.

Consecutive seeds use a default, 200 ms, development, pruned and forked chain in turn. A step is a `scale`, `rewind`,
`backup`, `restore`, `rollout`, `rotate-secrets`, membership call, leadership transfer, kill, or `down` and `up` with
other options. Some commands are interrupted by Ctrl-C, SIGKILL, a leader kill or a restart of the cluster. After each
step, the drill checks that:

- the command did what it said, or refused and changed nothing;
- no sealed block changed and no preconfirmation was broken, except through a rewind or restore that a step asked for;
- a new transaction is sealed, all nodes agree on the chain, and `status` exits with 0.
"""
