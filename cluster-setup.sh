#!/bin/bash
# Installs the source tree that `ray up` has copied to a host, from a checkout or an installation. It runs at every
# `ray up`, also while the chain runs. Its argument is the Python with which it creates the virtual environment.
#
# The launcher file says where the tree is. That directory may also hold the user's files, such as a chain or a clone,
# and nothing records which files `ray up` has made. So nothing in it is ever deleted. Instead, the head lists the files
# of the last `ray up`, and every host builds from a private copy of those.
#
# `flashblocks rollout` reads SOURCE and INSTALLED_HASH, so keep their paths.
set -euo pipefail

VERSION=3.14
PYTHON=${1:-python$VERSION}
TREE=$(realpath "$(dirname "$0")")
MOUNTED_FILES=(pyproject.toml setup.py requirements.lock README.md)
MOUNTED_DIRECTORIES=(flashblocks raft tracing actors chaos cli)
STAMP=$TREE/.stamp
STALE_AT=300000000 # the time of a file that the last `ray up` did not copy
# The files that the head has installed, with their hashes. It is in a mount, so that the head sends it to the workers.
HEAD_MANIFEST=$TREE/cli/.manifest
MANIFEST=~/.flashblocks/manifest
SOURCE=~/.flashblocks/source
VENV=~/.flashblocks/venv
PACKAGES=$VENV/lib/python$VERSION/site-packages
INSTALLED_HASH=$VENV/tree
# shellcheck disable=SC2088 # the shell that reads ~/.bashrc expands it
TLS='~/.flashblocks/tls/variables.sh'
INSTALLATION=(copy_source install_dependencies install_package install_pytest set_up_shell)
if [[ ${RAY_HEAD_IP-} ]]; then # the head's autoscaler sets it for a worker
    STEPS=(check_environment check_own_ray check_head create_environment read_manifest "${INSTALLATION[@]}")
else
    STEPS=(check_environment check_own_ray create_environment write_manifest "${INSTALLATION[@]}" publish_manifest)
fi

# A cluster may be running from the environment, and Ray needs the same Python on all hosts. So it is never replaced here.
check_environment() {
    if [[ -d $VENV/lib && ! -d $VENV/lib/python$VERSION ]]; then
        cat >&2 <<EOF
This release needs Python $VERSION, but $VENV has $(ls "$VENV/lib"). Nothing was installed or restarted.
A new Python needs a stop. A chain that has a --data-dir keeps its data:
  1. Install Python $VERSION on every host, and name python$VERSION in setup_commands of cluster.yaml.
  2. ray exec cluster.yaml 'flashblocks down --stop-ray'
  3. On every host: rm -r ~/.flashblocks/venv
  4. ray up -y cluster.yaml
  5. Run 'flashblocks up' on the head, with the same options and --data-dir as before.
See "Upgrade with a stop" in docs/runbooks/upgrade-release.md.
EOF
        exit 1
    fi
}

# Processes of another Ray or protocol cannot work with new ones, and may still import from the installation.
check_own_ray() {
    local old
    if is_ray_running && old=$(describe_incompatible_installation); then
        refuse "Ray is running on $(uname -n), with $old."
    fi
}

# Ray copies the files before it runs this script, so a head that has refused them still sends them to its workers.
check_head() {
    [[ -f $HEAD_MANIFEST ]] || refuse "The Ray head $RAY_HEAD_IP has not installed this release."
}

refuse() {
    rm -f "$HEAD_MANIFEST" # one from before a return to an earlier release may list these very files
    cat >&2 <<EOF
$1
This release needs a stop. Nothing was installed or restarted. Only a chain that has a --data-dir keeps its data.
  1. ray exec cluster.yaml 'flashblocks down --stop-ray'
  2. On each host that this did not reach, once it is up: flashblocks ray stop
  3. ray up -y cluster.yaml
  4. Run 'flashblocks up' on the head, with the same options and --data-dir as before.
See "Upgrade with a stop" in docs/runbooks/upgrade-release.md.
EOF
    exit 1
}

# A watchdog holds its lock also between two starts of Ray, and a raylet outlives a killed watchdog.
is_ray_running() {
    local lock
    for lock in ~/.flashblocks/ray-*.lock; do
        if [[ -f $lock ]] && ! flock --shared --nonblock "$lock" true; then
            return 0
        fi
    done
    grep -qszxF "$PACKAGES/ray/core/src/ray/raylet/raylet" /proc/[0-9]*/cmdline
}

# Prints what keeps the installation from running beside the tree. Fails if nothing does.
describe_incompatible_installation() {
    local wanted installed lowest highest old_lowest old_highest
    wanted=$(sed -n 's/^ray==\([^ ]*\).*/\1/p' "$TREE/requirements.lock")
    for installed in "$PACKAGES"/ray-*.dist-info; do
        if [[ -d $installed && $installed != */ray-$wanted.dist-info ]]; then
            echo "$(basename "$installed" .dist-info) instead of ray-$wanted"
            return
        fi
    done
    read -r lowest highest < <(read_protocol "$TREE") &&
        read -r old_lowest old_highest < <(read_protocol "$PACKAGES") &&
        ((old_highest < lowest || highest < old_lowest)) &&
        echo "a release that speaks protocol $old_highest instead of $lowest"
}

read_protocol() {
    sed -n 's/^PROTOCOL = VersionRange(\([0-9]*\), \([0-9]*\))$/\1 \2/p' "$1/flashblocks/wire/protocol.py" 2>/dev/null
}

create_environment() {
    install -d -m 700 ~/.flashblocks
    # Without the package python3.14-venv, a failed attempt leaves an environment that has no pip.
    if [[ ! -x $VENV/bin/python || ! -x $VENV/bin/pip ]]; then
        if [[ $("$PYTHON" --version) != "Python $VERSION."* ]]; then
            echo "$PYTHON is not Python $VERSION. Install that with venv, and name it in setup_commands of cluster.yaml." >&2
            exit 1
        fi
        "$PYTHON" -m venv "$VENV"
    fi
}

# Ray's rsync deletes nothing, and skips a file of the same size and time. So every file gets the same random time here.
# The next rsync then replaces all files of its tree, and those that still have that time do not belong to it.
write_manifest() (
    cd "$TREE"
    local stamp stamped
    if [[ -f $STAMP ]]; then
        stamp=$(stat -c %Y "$STAMP")
        stamped=(-newermt "@$((stamp - 1))" ! -newermt "@$stamp")
        # Every tree has these files. If one is not replaced, rsync has not run, or has copied a clone onto itself.
        if [[ -z $(find "${MOUNTED_FILES[@]}" "${MOUNTED_DIRECTORIES[@]/%//__init__.py}" "${stamped[@]}") ]]; then
            find_mounted "${stamped[@]}" -exec touch -h -d "@$STALE_AT" {} +
        fi
    fi
    local current=(\( -newermt "@$STALE_AT" -o ! -newermt "@$((STALE_AT - 1))" \))
    stamp=$(shuf -i 400000000-900000000 -n 1)
    touch -d "@$stamp" "$STAMP"
    find_mounted "${current[@]}" -exec touch -h -d "@$stamp" {} +
    find_mounted "${current[@]}" -print | LC_ALL=C sort | xargs -d '\n' sha256sum >"$MANIFEST"
)

# This omits a checkout's symlinks, which setup.py does not need, and names that sha256sum would escape.
find_mounted() {
    find "${MOUNTED_FILES[@]}" "${MOUNTED_DIRECTORIES[@]}" \
        \( -name '.*' -o -name __pycache__ -o -name '*[[:cntrl:]\\]*' \) -prune -o -type f "$@"
}

# Moved, so that a later update finds none unless the head has sent it again.
read_manifest() {
    mv "$HEAD_MANIFEST" "$MANIFEST"
}

publish_manifest() {
    cp "$MANIFEST" "$HEAD_MANIFEST"
}

# A worker that has what the head has installed keeps it, even if the head's tree has changed since.
copy_source() {
    mkdir -p "$SOURCE"
    if cmp -s "$MANIFEST" "$SOURCE/.manifest"; then
        return
    fi
    if ! (cd "$TREE" && sha256sum --check --quiet "$MANIFEST"); then
        echo "The files in $TREE are not those that the head has installed. Nothing was changed; repeat 'ray up'." >&2
        exit 1
    fi
    find "$SOURCE" -mindepth 1 -delete
    cut -c 67- "$MANIFEST" | rsync --files-from=- "$TREE" "$SOURCE" # the names follow the hashes
    cp "$MANIFEST" "$SOURCE/.manifest"
}

install_dependencies() {
    pip_install --require-hashes -r "$SOURCE/requirements.lock"
}

# Components may be running from the installed package, so it is replaced only if the tree differs, or if another
# version has been installed by hand since.
install_package() {
    local hash
    hash=$(sha256sum <"$MANIFEST")
    if grep -qsxF "$hash" "$INSTALLED_HASH" && [[ ! $VENV/bin/flashblocks -nt $INSTALLED_HASH ]]; then
        return
    fi
    rm -f "$INSTALLED_HASH" # so that an interrupted installation is repeated
    remove_build_files
    pip_install --no-deps --no-build-isolation "$SOURCE"
    remove_build_files
    echo "$hash" >"$INSTALLED_HASH"
}

# Chaos tests run on the head, which alone has the launcher's config. The chain does not need pytest.
install_pytest() {
    if [[ -f ~/ray_bootstrap_config.yaml ]] && ! pip_install --require-hashes -r "$SOURCE/cli/install/pytest.lock"; then
        echo "flashblocks setup: pytest could not be installed; continuing without it" >&2
    fi
}

set_up_shell() {
    # shellcheck disable=SC2016 # the shell that reads the line expands it
    grep -qs flashblocks/venv ~/.bashrc || echo 'export PATH="$HOME/.flashblocks/venv/bin:$PATH"' >>~/.bashrc
    # Ray's own commands, such as `ray status`, send the token only in this mode.
    if ! grep -qs RAY_AUTH_MODE ~/.bashrc && ! printf '\nexport RAY_AUTH_MODE=token\n' >>~/.bashrc; then
        echo "flashblocks setup: ~/.bashrc is not writable; set RAY_AUTH_MODE=token for Ray's own commands" >&2
    fi
    # `flashblocks ray start` writes this file if the cluster uses TLS.
    if ! grep -qs flashblocks/tls ~/.bashrc && ! printf '\n[ ! -f %s ] || . %s\n' "$TLS" "$TLS" >>~/.bashrc; then
        echo "flashblocks setup: ~/.bashrc is not writable; source $TLS for Ray's own commands" >&2
    fi
}

pip_install() {
    "$VENV/bin/pip" install --quiet --disable-pip-version-check "$@"
}

remove_build_files() {
    rm -rf "$SOURCE/build" "$SOURCE"/*.egg-info
}

# `ray up` gives the script this name. Under its own, it is in a checkout.
if [[ $(basename "$0") != .cluster-setup.sh ]]; then
    echo "Only 'ray up' runs this script, on a cluster's hosts. To install on this machine, run: make setup" >&2
    exit 2
fi
for step in "${STEPS[@]}"; do
    echo "flashblocks setup: $step"
    "$step"
done
