"""A deterministic simulation of one partition: the product's pure state machines with a seeded network, disks and clocks."""
