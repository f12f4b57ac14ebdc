"""Bring messages into a system and take them out: imports, exports, moves and Ray datasets."""
