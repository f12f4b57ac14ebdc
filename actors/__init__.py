"""The actors on the message path, as plain classes. They use the network and the disk, and do not depend on Ray."""
