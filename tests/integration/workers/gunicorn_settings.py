"""Newer versions of gunicorn would put a socket into the home directory. Older ones ignore this setting."""

control_socket_disable = True
