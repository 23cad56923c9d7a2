"""Drills on clusters of real processes: causes faults, runs clients, and checks what the clients saw.

Tests use workload.py, history.py, checkers.py and faults.py.
``shadowq drill`` builds on the first three: begin at runner.py.
"""
