"""The commands of `trilogue`, one module per group. They only parse options and print; their logic is in ``operations``."""
