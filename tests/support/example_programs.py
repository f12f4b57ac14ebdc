"""The programs in `examples/`, as text, as modules and as copies."""

import re
import sys
from importlib.util import module_from_spec, spec_from_file_location
from pathlib import Path

EXAMPLES = Path(__file__).parents[2] / "examples"


def source_with(name, changes):
    """Return the text of an example's file with these replacements, each of which must match once."""
    source = (EXAMPLES / name).read_text()
    for old, new in changes.items():
        assert source.count(old) == 1, old
        source = source.replace(old, new)
    return source


def imported(name):
    """Import an example as `example_NAME`, because modules of this folder have the same names as some."""
    spec = spec_from_file_location(f"example_{name}", EXAMPLES / f"{name}.py")
    module = sys.modules[spec.name] = module_from_spec(spec)
    spec.loader.exec_module(module)
    return module


def copy_with_ports(source, target, ports):
    """Copy the programs of one folder, and replace the port numbers that are keys of `ports`."""
    target.mkdir(parents=True, exist_ok=True)
    pattern = rf"\b({'|'.join(map(str, ports))})\b"
    for path in source.iterdir():
        if path.suffix in (".py", ".html", ".js", ".mjs"):
            (target / path.name).write_text(re.sub(pattern, lambda port: str(ports[int(port[0])]), path.read_text()))
