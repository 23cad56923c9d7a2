"""A Django project with the outbox. To import its app turns the outbox on, so only subprocesses do."""
