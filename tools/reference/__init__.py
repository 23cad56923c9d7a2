"""Generates docs/reference/ from the code: ``make reference``.

Model: each generator's ``pages()`` returns the text of its files, by their paths from the repository's root.
Invariant: the text depends only on the source, not on Python's version, the terminal or the machine.
"""
