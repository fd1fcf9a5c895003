# Ray cluster launcher config for your own machines: five sequencer hosts, one or more edge hosts and the Ray head.
# Enter your addresses in the three places marked ADDRESS, and your SSH user and key under `auth`. Then follow
# docs/tutorials/many-hosts.md. For a failed host or head, see docs/runbooks/host-failure.md.

cluster_name: flashblocks  # each cluster that you deploy from one machine needs its own

provider:
  type: local
  disable_launch_config_check: true  # or Ray would shut down all workers when the SSH key changes
  head_ip: 192.0.2.10  # ADDRESS: the Ray head, which runs no components
  worker_ips:  # ADDRESS: the sequencer hosts, then the edge hosts
    - 192.0.2.11
    - 192.0.2.12
    - 192.0.2.13
    - 192.0.2.14
    - 192.0.2.15
    - 192.0.2.31

# The launcher copies this key to the head, so use a key that is valid only for these hosts.
auth:
  ssh_user: root
  ssh_private_key: ~/.ssh/id_ed25519

# Each command leaves a watchdog that restarts Ray after a crash. `flashblocks ray start --help` explains the options.
# ADDRESS: after --edge, the edge hosts, separated by commas. Every other worker is a sequencer host.
worker_start_ray_commands:
  - flashblocks ray start --head-address $RAY_HEAD_IP --edge 192.0.2.31
# The head restarts, because only then does it update the workers. It recovers its actors from --gcs-storage.
head_start_ray_commands:
  - flashblocks ray start --restart --head --gcs-storage rocksdb:~/.flashblocks/gcs --autoscaling-config=~/ray_bootstrap_config.yaml

# The head keeps the cluster's first token, also if `ray up` runs on a machine with another one.
initialization_commands:
  - test ! -f ~/.flashblocks/auth_token || cp -p ~/.flashblocks/auth_token ~/.ray/auth_token
# All hosts need Python 3.14 with venv. If it is not on their PATH, give its full path.
setup_commands:
  - bash ~/.flashblocks/tree/.cluster-setup.sh python3.14
head_setup_commands: []
worker_setup_commands: []

file_mounts:
  ~/.ray/auth_token: ~/.ray/auth_token
  ~/.flashblocks/tree/.cluster-setup.sh: cluster-setup.sh
  ~/.flashblocks/tree/pyproject.toml: pyproject.toml
  ~/.flashblocks/tree/setup.py: setup.py
  ~/.flashblocks/tree/requirements.lock: requirements.lock
  ~/.flashblocks/tree/README.md: README.md
  ~/.flashblocks/tree/flashblocks: flashblocks
  ~/.flashblocks/tree/raft: raft
  ~/.flashblocks/tree/tracing: tracing
  ~/.flashblocks/tree/actors: actors
  ~/.flashblocks/tree/chaos: chaos
  ~/.flashblocks/tree/cli: cli
  ~/.ray/last_up: /proc/sys/kernel/random/uuid  # differs each time, so that `ray up` never skips an update
rsync_exclude: ["**/__pycache__"]
