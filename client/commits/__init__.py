"""What handlers and durable actors store: commits with their states, and the I/O that reads, writes and forgets them."""
