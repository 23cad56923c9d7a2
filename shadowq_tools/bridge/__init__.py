"""``shadowq bridge``: a process between Kafka and the managers. It needs the extra ``kafka``."""
