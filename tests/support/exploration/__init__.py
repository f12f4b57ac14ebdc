"""The parts of `make explore`, whose command line is `tests/explore.py`."""
