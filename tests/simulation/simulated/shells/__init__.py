"""Short stand-ins for the product's shells. They connect its state machines to the simulated network and disks."""
