"""Keeps one version of an app's code running when a program or a notebook defines it again."""
