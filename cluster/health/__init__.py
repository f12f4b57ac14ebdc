"""What is wrong with a running system, and what to do about it: for `status`, `top`, `doctor` and the console."""
