"""A busy bank whose backups are restored and audited: its programs, the series of backups, and an independent checker."""
