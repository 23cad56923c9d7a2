"""The profile ``gray``: partial faults are held, and queues must serve while they last (P10)."""
