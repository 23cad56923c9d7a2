"""What everyday load costs: many queues, consumers that mostly wait, and single calls from every region."""
