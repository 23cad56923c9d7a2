"""What every process needs of the operating system, the interpreter and the event loop."""
