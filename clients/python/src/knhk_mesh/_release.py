"""The release of this client, and the refusal of a node that runs an older one."""

import re
import shlex

from ._errors import MeshError

# The version in Cargo.toml, which an installed package lacks. A test compares the two.
RELEASE = "0.1.7"
# The header with which a node names its release.
HEADER = b"knhk-mesh-release"
OLDER_NODE = "older_node"


def _numbers(release: str) -> list[int]:
    return [int(number) for number in re.findall("[0-9]+", release)[:3]]


def require_current(release: str | None, data_dir: str | None) -> None:
    """Accepts this release and later ones. None stands for a node that is too old to tell."""
    if release is not None and _numbers(release) >= _numbers(RELEASE):
        return

    runs = "a release that" if release is None else f"release {release}, which"
    message = f"the node runs {runs} is older than this client ({RELEASE})"
    flag = "" if data_dir is None else f" --data-dir {shlex.quote(data_dir)}"
    help = (
        f"restart it with the command of release {RELEASE} or later: `knhk-mesh down{flag}`, then "
        f"`knhk-mesh up --detach{flag}`, or restart its service"
    )
    raise MeshError(OLDER_NODE, message, help, release=release, needed=RELEASE)
