"""Runs the `trilogue` command line as `python -m trilogue.cluster`."""

import runpy

runpy.run_module("trilogue.cli", run_name="__main__")
