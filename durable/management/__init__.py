"""Operations on a group that need no worker: the operator's commands, and listing, tabulating and rebuilding states."""
