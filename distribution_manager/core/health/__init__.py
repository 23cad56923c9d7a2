"""What this manager and its peers can reach, and what follows. cluster/failure_detector.py tracks the links."""
