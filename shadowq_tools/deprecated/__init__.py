"""The code behind the deprecated options of commands: see shadowq/deprecated.py."""
