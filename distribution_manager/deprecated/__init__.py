"""The code behind the deprecated names of managers and commands: see shadowq/deprecated.py."""
