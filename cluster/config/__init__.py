"""The user's settings, and the placement of actors that follows from them."""
