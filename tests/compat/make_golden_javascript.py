"""Writes the golden storages of a release's JavaScript client. `make golden` calls it, and it also runs alone with a commit."""

import json
import shutil
import sys

import golden_javascript
import releases
from local_system.system import directory_on_disk


def write_storages(commit):
    """Run the release's client against the release's own system. A release without that client gets no files."""
    target = golden_javascript.FOLDER / commit
    if target.exists():
        sys.exit(f"{target} exists already. The golden files of a release never change.")
    scratch = directory_on_disk("trilogue-golden-")
    try:
        code, written = releases.install(commit, scratch / "code"), scratch / "written"
        if not any(code.rglob("trilogue.d.ts")):
            return
        written.mkdir()
        with golden_javascript.notebook_gateway(scratch, code) as gateway:
            for storage, run in golden_javascript.STORAGES.items():
                record, content = run(gateway, commit, scratch / storage, "store", f"{commit}-{storage}")
                (written / f"{storage}.json").write_text(json.dumps(record | {"content": content}) + "\n")
        shutil.copytree(written, target)
    finally:
        shutil.rmtree(scratch)
    print(f"Wrote {target}. Commit it.")


if __name__ == "__main__":
    write_storages(sys.argv[1])
