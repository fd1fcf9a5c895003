# A development chain beside Jaeger: `docker compose up`. See docs/how-to/test-an-app.md.
# The ports are published on loopback only, because their clients may control the chain. Other services cannot.
name: flashblocks

services:
  chain:
    build: .
    container_name: flashblocks
    command: [--otlp, "http://jaeger:4318"]  # options of `flashblocks up`
    depends_on: [jaeger]
    ports:
      - 127.0.0.1:8545:8545  # RPC
      - 127.0.0.1:8550:8550  # the two flashblock streams
      - 127.0.0.1:8560:8560
      - 127.0.0.1:8090:8090  # live page

  jaeger:
    image: jaegertracing/jaeger:2.23.0
    # It keeps 100,000 traces in memory, and a block's is large. At this limit, it starts again without traces.
    mem_limit: 1g
    restart: on-failure
    ports:
      - 127.0.0.1:16686:16686  # web UI
