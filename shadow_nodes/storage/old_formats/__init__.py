"""Reads the stores of old formats, which nothing writes any more. opening.py imports them into a LogStore.

prerelease.py reads format 1, and log_in_database.py reads format 2.
"""
