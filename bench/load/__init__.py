"""What runs in the client processes: the loads, and the checks of what they stored. Nothing here imports Ray or the plots."""
