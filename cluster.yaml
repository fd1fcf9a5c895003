# Ray cluster launcher config for your own machines: five sequencer hosts, one or more edge hosts and the Ray head.
#
#   make setup && . .venv/bin/activate         # once, on any machine with SSH access to the hosts
#   flashblocks ray token                      # once: creates ~/.ray/auth_token, which is copied to every host
#   ray up -y cluster.yaml                     # from this directory
#   ray exec cluster.yaml 'flashblocks up --address auto --wait 300 --detach --data-dir /var/lib/flashblocks'
#
# Enter your addresses in the three places marked ADDRESS, and your SSH user and key under `auth`. docs/tutorials/many-hosts.md
# covers the steps, firewall rules, host and head failures, and shutdown. For AWS, see docs/cluster-aws.yaml.

cluster_name: flashblocks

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

# The launcher copies this key to the head, which uses it to start the workers, so use a key that is valid only for
# these hosts. A non-root user must own the data directory on every host:
#   sudo install -d -o USER -m 700 /var/lib/flashblocks
auth:
  ssh_user: root
  ssh_private_key: ~/.ssh/id_ed25519

upscaling_speed: 1.0
idle_timeout_minutes: 5

# The package with its lock file, and Ray's token. File modes are preserved, so the token stays private (0600).
# The chain's secrets (JWT secret, Raft password) are generated and distributed by `flashblocks up`.
file_mounts:
  ~/.ray/auth_token: ~/.ray/auth_token
  ~/flashblocks/pyproject.toml: pyproject.toml
  ~/flashblocks/setup.py: setup.py
  ~/flashblocks/requirements.lock: requirements.lock
  ~/flashblocks/README.md: README.md
  ~/flashblocks/flashblocks: flashblocks
  ~/flashblocks/raft: raft
  ~/flashblocks/tracing: tracing
  ~/flashblocks/actors: actors
  ~/flashblocks/chaos: chaos
  ~/flashblocks/cli: cli
  # This file differs each time. Otherwise `ray up` would skip a tree that it has sent before, even if another machine has
  # sent a different one since.
  ~/.ray/last_up: /proc/sys/kernel/random/uuid
cluster_synced_files: []
file_mounts_sync_continuously: false
rsync_exclude:
  - "**/__pycache__"
rsync_filter: []

# The head keeps the cluster's first token, also if `ray up` runs on a machine with another one.
initialization_commands:
  - test ! -f ~/.flashblocks/auth_token || cp -p ~/.flashblocks/auth_token ~/.ray/auth_token

# Installs the same hash-checked versions on every host. All hosts need rsync and the same Python minor version (3.11 to
# 3.14) with venv. If `python3` is a different version, replace both uses below, for example with python3.13.
setup_commands:
  - python3 -c 'import sys; sys.exit(None if (3, 11) <= sys.version_info < (3, 15) else "Python 3.11 to 3.14 is needed")'
  - install -d -m 700 ~/.flashblocks
  - test -x ~/.flashblocks/venv/bin/python || python3 -m venv ~/.flashblocks/venv
  # rsync deletes nothing, and skips a file of the same size and time. So every file gets a random time here. The next
  # rsync then replaces all files of its tree, and those that still have that time are left over from this one.
  - |
    cd ~/flashblocks && rm -rf build *.egg-info || exit
    stamp=$(stat -c %Y .stamp 2>/dev/null || echo -1)
    test $(stat -c %Y pyproject.toml) = $stamp || find . ! -type d -newermt @$((stamp - 1)) ! -newermt @$stamp -delete
    touch .stamp && find . -exec touch -h -d @$(shuf -i 400000000-900000000 -n 1) {} +
  - ~/.flashblocks/venv/bin/pip install --quiet --disable-pip-version-check --require-hashes -r ~/flashblocks/requirements.lock
  # Components may be running from this installation, so it is replaced only if the tree differs.
  - |
    cd ~/flashblocks && mkdir -p ~/.flashblocks/venv || exit
    tree=$(find . -type f ! -name '.*' -print0 | LC_ALL=C sort -z | xargs -0 sha256sum | sha256sum)
    grep -qsxF "$tree" ~/.flashblocks/venv/tree && test ! ~/.flashblocks/venv/bin/flashblocks -nt ~/.flashblocks/venv/tree && exit
    rm -f ~/.flashblocks/venv/tree  # so that an interrupted installation is repeated
    ~/.flashblocks/venv/bin/pip install --quiet --disable-pip-version-check --no-deps --no-build-isolation ~/flashblocks || exit
    rm -rf build *.egg-info && echo "$tree" > ~/.flashblocks/venv/tree
  - grep -qs flashblocks/venv ~/.bashrc || echo 'export PATH="$HOME/.flashblocks/venv/bin:$PATH"' >> ~/.bashrc
head_setup_commands: []
worker_setup_commands: []

# `flashblocks ray start` runs `ray start` with this project's ports, token and health checks; --dry-run prints the
# command. It leaves a watchdog that restarts Ray after a crash, and does nothing on a worker that runs Ray already.
# The head restarts, because only then does it read the list of hosts and send the workers a changed tree.
# With --gcs-storage, a restarted head recovers the same cluster and actors; redis://HOST:6379 keeps that state on
# another host. Without it, the chain continues when the head dies, but a new head would not recognize the hosts.
# For Ray's dashboard, add --dashboard here and the command below to setup_commands. It listens on the head's loopback
# interface; open it with `ray dashboard cluster.yaml`.
#   ~/.flashblocks/venv/bin/pip install --quiet 'ray[default]'
head_start_ray_commands:
  - flashblocks ray start --restart --head --gcs-storage rocksdb:~/.flashblocks/gcs --autoscaling-config=~/ray_bootstrap_config.yaml

# ADDRESS: the edge hosts' addresses or names, separated by commas. Every other worker is a sequencer host.
worker_start_ray_commands:
  - flashblocks ray start --head-address $RAY_HEAD_IP --edge 192.0.2.31
