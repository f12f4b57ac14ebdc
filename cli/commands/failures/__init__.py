"""The options and the output of the commands that list, resume and discard failed calls."""
