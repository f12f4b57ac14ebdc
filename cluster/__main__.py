"""Runs the `trilogue` command line as `python -m trilogue.cluster`."""

from trilogue.cluster.commands.cli import main

main()
