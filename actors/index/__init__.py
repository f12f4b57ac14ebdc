"""Where each session's messages lie in a store's journal. It is derived from the journal, and can be thrown away.

entries     where one record lies, packed into bytes
recent      the index of the newest frames, in memory
catalogue   the index of all frames before them, in an SQLite file
filters     which of the catalogue's newer segments cannot have a session; in memory
partition   one partition's index, made of both
keeper      the indexes of all partitions of a store: writes them to the file, and throws wrong ones away
"""

from __future__ import annotations
