"""An HTTP/1.1 server for front ends: ``reader`` (makes requests of bytes), ``client_connection``, ``server``.

An ``Application`` (see ``server``) answers the requests.
"""
