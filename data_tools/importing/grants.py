"""Gives the target of a move the grants of an export (``export.grants``). It has no others, since it has been closed."""

import asyncio
from collections.abc import Callable
from functools import partial

from trilogue.actors.protocol.errors import InvalidImport
from trilogue.client.parts import ClientParts
from trilogue.data_tools.export.formats import DAMAGED
from trilogue.data_tools.export.grants import GrantsOfMember, concurrently, grants_of, read_grants
from trilogue.data_tools.export.manifest import ExportManifest
from trilogue.data_tools.export.target import ExportTarget
from trilogue.data_tools.importing.requests import patiently


class GrantImport:
    """Imports the grants of one export: await `check`, and then `give`. `is_wanted` is false for an excluded session."""

    def __init__(
        self, parts: ClientParts, target: ExportTarget, manifest: ExportManifest, is_wanted: Callable[[str], bool]
    ) -> None:
        self._parts = parts
        self._target = target
        self._paths = manifest.grant_files
        self._is_wanted = is_wanted
        self.count = self.left_out = 0

    async def check(self) -> None:
        """Count the grants. Raises `InvalidImport` if a file is unreadable."""
        for path in self._paths:
            wanted = [self._is_wanted(session) for member in await self._read(path) for session in member.levels]
            self.count += sum(wanted)
            self.left_out += wanted.count(False)

    async def give(self, on_step: Callable[[], object]) -> None:
        """Give the grants that are missing. Raises `Unavailable`."""

        async def give_to(exported: GrantsOfMember) -> None:
            here = await grants_of(self._parts, exported.member, self._is_wanted)
            if missing := {one: level for one, level in exported.levels.items() - here.levels.items() if self._is_wanted(one)}:
                await self._parts.grants.change(exported.member, missing)
            on_step()

        for path in self._paths:
            await concurrently(lambda one: patiently(partial(give_to, one)), await self._read(path))

    async def _read(self, path: str) -> list[GrantsOfMember]:
        try:
            return await asyncio.to_thread(read_grants, self._target, path)
        except DAMAGED as error:
            raise InvalidImport(f"{self._target.name}: {path} has the grants, but {error}: export again") from None
