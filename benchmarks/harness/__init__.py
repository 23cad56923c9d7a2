"""What the benchmarks share: clients, the systems under test, an emulated network, measurements and reports."""
