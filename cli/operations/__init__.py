"""The operations behind the administrative commands."""
