"""A plugin for Ray that stands in for `pip`. It installs for as long as the machine's home has the file `installing`."""

import asyncio
from pathlib import Path

from ray._private.runtime_env.plugin import RuntimeEnvPlugin


class Packages(RuntimeEnvPlugin):
    name = "packages"

    def get_uris(self, runtime_env):
        return [f"packages://{runtime_env['packages']}"] if runtime_env.get("packages") else []

    async def create(self, uri, runtime_env, context, logger):
        while uri and (Path.home() / "installing").exists():
            if uri == "packages://missing":
                raise RuntimeError("No matching distribution found for missing")
            await asyncio.sleep(0.1)
        return 1
