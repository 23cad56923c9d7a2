"""A queue's configuration: what its attributes, its schedules and its messages' options mean."""
