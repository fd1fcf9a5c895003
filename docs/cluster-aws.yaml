# Ray cluster launcher config for AWS, where the launcher creates the instances. From the repository root, run:
#
#   .venv/bin/pip install 'boto3>=1.26,<2'     # the launcher needs boto3 and your AWS credentials
#   flashblocks ray token                      # once; `ray up` copies it to every host
#   ray up -y docs/cluster-aws.yaml
#
# Choose your region, subnets, image and instance types. The types below are a starting point and were not benchmarked.
# Ray puts all instances of a node type into the first subnet with capacity. The sequencers therefore use three node
# types, each in a different availability zone, so that losing one zone does not lose the quorum.
#
# The launcher creates a key pair. Create the security group yourself, and allow all traffic from the group itself,
# port 22 from your address, and ports 8545, 8550 and 8560 on the edge host from a TLS-terminating load balancer. If
# Ray creates the group, it opens port 22 to the whole internet regardless of any rules in this file.
#
# Create the head's instance profile too. Its role needs to describe, run, tag, start and stop this cluster's instances,
# and ec2:ModifyInstanceAttribute for the head itself. Without a profile, Ray creates a role with full access to EC2 and
# S3, which any host could use through Ray's token.

cluster_name: flashblocks

provider:
  type: aws
  region: eu-central-1
  use_internal_ips: false  # true when you run this from within the VPC
  cache_stopped_nodes: true  # stop instances instead of terminating them, and start the same ones again
  disable_launch_config_check: true  # or Ray would replace all workers at once when `node_config` or `auth` changes

auth:
  ssh_user: ubuntu

max_workers: 6
upscaling_speed: 10.0
idle_timeout_minutes: 525600  # one year: the autoscaler must never remove a sequencer as idle

head_node_type: head
available_node_types:
  head:
    node_config:
      InstanceType: m7i.large
      ImageId: ami-0123456789abcdef0  # Ubuntu 26.04 (Python 3.14), x86_64; `auth.ssh_user` must match the image
      SecurityGroupIds: &group [sg-0123456789abcdef0]
      SubnetIds: &first [subnet-0123456789abcdefa]
      IamInstanceProfile: {Name: flashblocks-head}
      # `ray up` replaces a head whose `node_config` or `auth` has changed, and the actors' records are on its disk.
      # With these two, it fails instead. Turn the first off in EC2 before `ray down`; `ray up` turns it on again.
      DisableApiStop: true
      DisableApiTermination: true
    resources: {}
    min_workers: 0
    max_workers: 0
  sequencer-a:
    node_config: &sequencer
      InstanceType: c7i.2xlarge
      ImageId: ami-0123456789abcdef0
      SecurityGroupIds: *group
      SubnetIds: [subnet-0123456789abcdefa]
      BlockDeviceMappings:
        - DeviceName: /dev/sda1
          Ebs:
            VolumeSize: 100
            VolumeType: gp3
            Encrypted: true
            DeleteOnTermination: false
    resources: {"sequencer": 1}
    min_workers: 2
    max_workers: 2
  sequencer-b:
    node_config: {<<: *sequencer, SubnetIds: [subnet-0123456789abcdefb]}
    resources: {"sequencer": 1}
    min_workers: 2
    max_workers: 2
  sequencer-c:
    node_config: {<<: *sequencer, SubnetIds: [subnet-0123456789abcdefc]}
    resources: {"sequencer": 1}
    min_workers: 1
    max_workers: 1
  edge:
    node_config:
      InstanceType: c7i.2xlarge
      ImageId: ami-0123456789abcdef0
      SecurityGroupIds: *group
      SubnetIds: *first
      BlockDeviceMappings:
        - DeviceName: /dev/sda1
          Ebs:
            VolumeSize: 100
            VolumeType: gp3
            Encrypted: true
            DeleteOnTermination: false
    resources: {"edge": 1}  # for two edge hosts, add "edge_hosts": 2, and raise both limits here and `max_workers` above
    min_workers: 1
    max_workers: 1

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

# The head keeps the cluster's first token, also if `ray up` runs on a machine with another one.
initialization_commands:
  - test ! -f ~/.flashblocks/auth_token || cp -p ~/.flashblocks/auth_token ~/.ray/auth_token
setup_commands:
  - sudo apt-get update -q && sudo apt-get install -qy python3.14-venv rsync
  - sudo install -d -o "$(id -un)" -m 700 /var/lib/flashblocks
  - bash ~/.flashblocks/tree/.cluster-setup.sh python3.14
head_setup_commands:
  - ~/.flashblocks/venv/bin/pip install --quiet --disable-pip-version-check 'boto3>=1.26,<2'  # the head creates the workers
worker_setup_commands: []

# A worker's role comes from its node type's `resources`, which the launcher passes to the host.
head_start_ray_commands:
  - flashblocks ray start --restart --head --gcs-storage rocksdb:~/.flashblocks/gcs --autoscaling-config=~/ray_bootstrap_config.yaml
worker_start_ray_commands:
  - flashblocks ray start --head-address $RAY_HEAD_IP
