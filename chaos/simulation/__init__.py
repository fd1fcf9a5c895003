"""Deterministic, seeded simulation of the whole system: the production components on a virtual clock.

A fault in the code that a stand-in replaces cannot be found here. The stand-ins differ from the real parts as follows:

- network: Connections are delayed, cut and reset, and each delivers in order. Only Raft's can have a rate and a
  backlog. The others have no buffers, so no sender is slowed.
- JSON-RPC servers and clients: They are rewritten without HTTP. They have no limits on size or connections, and the
  engine port checks no JWT.
- frame links, the proxy's subscriber port: They are rewritten without WebSockets, and pass frames without encoding
  them.
- Raft's sockets: They are simulated connections, without TLS.
- threads: Their work runs on the one event loop, so there are no data races. Computation takes no time.
- disks: They are real files. A power loss discards some or all of the writes that were not synced, but never
  directories. No fault reaches LMDB's file, which its C library writes. A slow sync delays the Raft thread and worker
  threads, but no event loop.
- L1: It has a block every 2 s, and no deposits.
- upstream's op-node: No seed has a batcher, so no block becomes safe. A reset sees L1 and its engine as they are at its
  end. It gossips by RPC, and there is no verifier.
- upstream's rollup-boost: It has no block selection policy, and loses no message for a slow subscriber.
- op-geth, op-reth: They are the built-in fallback EL, with their engine port and their rules for moving the head. They
  sync and get transactions as it does.
- op-rbuilder: It is the built-in builder without peers, with op-reth's engine port and a JSON stream. It adds no
  transaction of its own, and keeps all blocks in a restart.

In the seeds without upstream's programs, some built-in op-nodes imitate upstream's, and do not query the open block.

Production code branches on `platform.simulated` only to turn off its threads, warm-up and garbage collection, the check
of OpenSSL, second opinions, and the guard against transactions that crash a process.
"""
