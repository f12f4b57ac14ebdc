"""Operations on the stored sessions of handlers: forgetting one, listing them, reading their states, and rebuilding them."""
