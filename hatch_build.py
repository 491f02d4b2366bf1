"""The build hook that prepares an editable installation (`pip install -e .`).

An editable installation imports the top-level folders through the symbolic links in
`src/chandlery`. An sdist has no such links, and a zip archive or a clone with
`core.symlinks=false` has text files in their place, so this hook creates them. Wheels
are built from the folders themselves and need no links.
"""

from pathlib import Path
from typing import Any

from hatchling.builders.hooks.plugin.interface import BuildHookInterface
from hatchling.builders.wheel import WheelBuilderConfig


class LinkPackages(BuildHookInterface[WheelBuilderConfig]):
    """Links each folder of the wheel's `sources` table into `src`."""

    def initialize(self, version: str, build_data: dict[str, Any]) -> None:
        if version != "editable":
            return
        for folder, package in self.build_config.target_config["sources"].items():
            link = Path(self.root, "src", package)
            if not link.is_dir():
                _create(link, Path("..", "..", folder))


def _create(link: Path, target: Path) -> None:
    new = link.with_name(f".{link.name}.new")
    try:
        new.symlink_to(target, target_is_directory=True)
        new.replace(link)
    except OSError as error:
        raise OSError(
            f"an editable installation needs the symbolic link {link}, which cannot be "
            f"created ({error.strerror}); install without -e"
        ) from None
