"""The commands of `trilogue`. `cli` parses them and `show` prints their results. Only `up` and `down` need Ray."""
