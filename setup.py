"""Makes an editable install look like an installed wheel. All other settings of the build are in pyproject.toml.

The packages' folders are not nested as their names are, so setuptools maps them with an import hook. Type checkers and editors
cannot see such a hook, and Python prefers any folder named `trilogue` in the current directory to it, such as a clone. So an
editable install also puts `.editable` on the path, where `trilogue/` has links to the source.
"""

import base64
import hashlib
import os
import zipfile
from pathlib import Path

from setuptools import setup
from setuptools.command.editable_wheel import editable_wheel

CHECKOUT = Path(__file__).resolve().parent
LINKS = CHECKOUT / ".editable"


class EditableWithLinks(editable_wheel):
    def run(self) -> None:
        super().run()
        link_source(self.distribution.package_dir)
        [wheel] = Path(self.dist_dir).glob("*.whl")
        add_to_wheel(wheel, "__editable__.trilogue.links.pth", os.fsencode(LINKS) + b"\n")


def link_source(folders: dict[str, str]) -> None:
    """Link the root package's files and the other packages' folders. Programs that use existing links are not disturbed."""
    package = LINKS / "trilogue"
    package.mkdir(parents=True, exist_ok=True)
    targets = {file.name: file for file in Path(folders["trilogue"]).glob("*.*")}
    targets |= {name.removeprefix("trilogue."): Path(folder) for name, folder in folders.items() if name != "trilogue"}
    for name, target in targets.items():
        if not (package / name).is_symlink():
            (package / name).symlink_to(Path("..", "..", target))


def add_to_wheel(wheel: Path, name: str, content: bytes) -> None:
    """Add a file, and list it in the wheel's RECORD so that uninstalling removes it."""
    with zipfile.ZipFile(wheel) as archive:
        files = {one: archive.read(one) for one in archive.namelist()}
    [record] = [one for one in files if one.endswith(".dist-info/RECORD")]
    digest = base64.urlsafe_b64encode(hashlib.sha256(content).digest()).rstrip(b"=").decode()
    files[record] += f"{name},sha256={digest},{len(content)}\n".encode()
    with zipfile.ZipFile(wheel, "w") as archive:
        for one, data in {name: content, **files}.items():
            archive.writestr(one, data)


setup(cmdclass={"editable_wheel": EditableWithLinks})
