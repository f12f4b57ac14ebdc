"""The version number of this release. The package metadata, the command line and data directories take it from here."""

from typing import Final

RELEASE: Final = "0.10.0"
