"""Who may do what: access keys, permissions, queue policies, and limits per key. Knows nothing of HTTP or SQS requests.

A front end authenticates its client with an ``AccessKey`` (``key_cache.py``), which has a ``Principal``.
``access_control.py`` decides what the principal may do.
"""
