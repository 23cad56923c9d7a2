"""Times each feature through each interface that users call: see __main__.py."""
