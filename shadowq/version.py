"""ShadowQ's version. It is written here and nowhere else.

The build reads it from this file (pyproject.toml). The metadata of an installed package would be missing in a source
tree, old in an editable install, and slow to read at every start.
"""

VERSION = "0.7.0.dev0"
PROGRAM = f"shadowq {VERSION}"
"""What ``--version`` prints."""
