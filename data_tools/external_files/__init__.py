"""The directories and object stores that hold backups, exports and the inputs of imports."""
