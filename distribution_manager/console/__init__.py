"""The console: a page for browsers (static/), and the listener through which it reaches the admin API.

There is no build step: managers load static/ at startup. ``make console-libraries`` updates static/vendor/.
"""
