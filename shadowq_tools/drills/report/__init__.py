"""From the facts and the history of a drill to its signed files. files.py joins the parts."""
