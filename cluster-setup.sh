#!/bin/bash
# Installs the source tree that `ray up` has copied to a host, from a checkout or an installation. It runs at every
# `ray up`, also while the chain runs. Its argument is the Python with which it creates the virtual environment.
#
# `flashblocks rollout` of this release and of the previous one reads STAMP and INSTALLED_HASH, so keep their paths.
set -euo pipefail

VERSION=3.14
PYTHON=${1:-python$VERSION}
TREE=~/flashblocks
STAMP=$TREE/.stamp
VENV=~/.flashblocks/venv
INSTALLED_HASH=$VENV/tree
# shellcheck disable=SC2088 # the shell that reads ~/.bashrc expands it
TLS='~/.flashblocks/tls/variables.sh'
STEPS=(check_environment create_environment remove_stale_files install_dependencies install_package install_pytest set_up_shell)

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
remove_stale_files() {
    local stamp
    remove_build_files
    if [[ -f $STAMP ]]; then
        stamp=$(stat -c %Y "$STAMP")
        if [[ $(stat -c %Y "$TREE/pyproject.toml") != "$stamp" ]]; then # otherwise rsync has not run since
            find "$TREE/" ! -type d -newermt "@$((stamp - 1))" ! -newermt "@$stamp" -delete
        fi
    fi
    touch "$STAMP"
    find "$TREE/" -exec touch -h -d "@$(shuf -i 400000000-900000000 -n 1)" {} +
}

install_dependencies() {
    pip_install --require-hashes -r "$TREE/requirements.lock"
}

# Components may be running from the installed package, so it is replaced only if the tree differs, or if another
# version has been installed by hand since.
install_package() {
    local hash
    hash=$(cd "$TREE" && find . -type f ! -name '.*' -print0 | LC_ALL=C sort -z | xargs -0 sha256sum | sha256sum)
    if grep -qsxF "$hash" "$INSTALLED_HASH" && [[ ! $VENV/bin/flashblocks -nt $INSTALLED_HASH ]]; then
        return
    fi
    rm -f "$INSTALLED_HASH" # so that an interrupted installation is repeated
    pip_install --no-deps --no-build-isolation "$TREE"
    remove_build_files
    echo "$hash" >"$INSTALLED_HASH"
}

# Chaos tests run on the head, which alone has the launcher's config. The chain does not need pytest.
install_pytest() {
    if [[ -f ~/ray_bootstrap_config.yaml ]] && ! pip_install --require-hashes -r "$TREE/cli/install/pytest.lock"; then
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
    rm -rf "$TREE/build" "$TREE"/*.egg-info
}

# On any other machine, TREE may be a checkout, whose files must not be deleted.
if [[ ! $0 -ef $TREE/.cluster-setup.sh ]]; then
    echo "Only 'ray up' runs this script, on a cluster's hosts. To install on this machine, run: make setup" >&2
    exit 2
fi
for step in "${STEPS[@]}"; do
    echo "flashblocks setup: $step"
    "$step"
done
