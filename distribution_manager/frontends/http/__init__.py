"""An HTTP/1.1 server for front ends. Begin with ``application.py`` to use it, and with ``server.py`` to change it."""
