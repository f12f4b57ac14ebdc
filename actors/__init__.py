"""The actors on the message path, as plain classes. They use the network and the disk, and do not depend on Ray."""

from trilogue.actors.printable import escape_own_records

escape_own_records()  # Every other package imports this one.
