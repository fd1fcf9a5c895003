"""The capability NET_ADMIN, which faults of links need, for root and for a user to whom it was granted."""

import os
import shutil
import subprocess

PROGRAM = "flashblocks-net-admin"
"""A copy of setpriv with that file capability. Only the processes that hold a fault run under it, and not Ray."""
SYSTEM_PATH = "/usr/local/bin:/usr/sbin:/sbin"  # Debian gives the last two only to root
CHECK_S_MAX = 10.0
GRANT = (
    f"sudo install -m 750 -g $(id -g) /usr/bin/setpriv /usr/local/bin/{PROGRAM} && "
    f"sudo setcap cap_net_admin=p /usr/local/bin/{PROGRAM}"
)


def search_path() -> str:
    """Return a PATH that has nft and tc, if they are installed."""
    return f"{os.environ.get('PATH', os.defpath)}:{SYSTEM_PATH}"


def with_net_admin(*command: str) -> list[str]:
    """Return a command line that runs *command* with the capability, if this user was granted it."""
    program = shutil.which(PROGRAM, path=search_path())
    return [program, "--inh-caps=+net_admin", "--ambient-caps=+net_admin", *command] if program else [*command]


def describe_missing_rights() -> str | None:
    """Return what to install or grant before this user can fault links on this machine, or None."""
    if (nft := shutil.which("nft", path=search_path())) is None:
        return "faults of links require the nft command (apt-get install nftables)"
    done = subprocess.run(with_net_admin(nft, "list", "tables"), capture_output=True, timeout=CHECK_S_MAX, check=False)
    if done.returncode == 0:
        return None
    advice = "docker run --cap-add NET_ADMIN" if os.geteuid() == 0 else f"run as root, or grant it: {GRANT}"
    return f"faults of links require nftables in the kernel, and the capability NET_ADMIN; {advice}"
