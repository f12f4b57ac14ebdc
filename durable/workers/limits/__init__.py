"""What a call waits for before it may work: a place on its worker, a permit of its class, or a use of a named limit."""
