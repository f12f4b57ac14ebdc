"""Spares large values needless copies and decoding, and stops the encoding of one that is far too large."""
