"""The public path of ``gateway``. Type checkers need a file for it."""

from trilogue.former_paths import forward

forward(__name__)
