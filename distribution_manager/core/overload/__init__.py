"""Admission control: which calls run, wait or are refused when a resource is scarce. See docs/design/scale.md."""
