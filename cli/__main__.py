"""Runs the `trilogue` command line as `python -m trilogue.cluster`."""

from trilogue.cli.main import main

main()
