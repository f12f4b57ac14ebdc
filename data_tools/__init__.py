"""Bring data into a system and take it out: imports, exports, moves, backups and Ray datasets."""
