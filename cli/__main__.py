"""Runs the `trilogue` command line as `python -m trilogue.cli`."""

from trilogue.cli.main import main

main()
