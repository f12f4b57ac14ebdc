"""Maps each session's messages to their locations in a store's journal. The index is derived data and can be discarded.

entries     the packed location of one record
recent      the in-memory index of the newest frames
disk_index  the on-disk (SQLite) index of all older frames
disk_writer flushes, merges and deletes the on-disk index's segments
bundles     the on-disk index's rows that hold many small sessions each
folds       the on-disk index of folds, and the removal of the entries that they cover
keys, recent_keys, disk_keys   the hashes of idempotency keys, in memory and on disk
session_keys, key_pages      look up and list idempotency keys, with the help of the journal
session_folds, fold_search   look up a partition's folds, and build new ones
filters     in-memory Bloom filters that show which of the newer on-disk segments cannot contain a session
partition   one partition's index, combining the in-memory and on-disk parts
manager     manages a store's indexes: flushes them to disk and discards invalid ones
"""
