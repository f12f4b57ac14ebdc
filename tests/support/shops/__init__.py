"""Small apps that several test files share. A test defines its own class only if that class is its subject."""
