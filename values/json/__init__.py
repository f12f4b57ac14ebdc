"""Values as JSON, for calls over HTTP and for the catalogue."""
