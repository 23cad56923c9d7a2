"""The code behind the deprecated metrics and import paths of managers: see shadowq/deprecated.py."""
