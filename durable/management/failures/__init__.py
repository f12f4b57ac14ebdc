"""Lists, counts, resumes and discards failed calls (``commits.failures``). No worker is needed."""
