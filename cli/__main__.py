"""Runs the `trilogue` command line as `python -m trilogue.cluster`, which is this module's former path."""

from trilogue.cli.main import main

main()
