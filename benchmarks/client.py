"""The SQS client under its short name, for load scripts outside this directory."""

from benchmarks.harness.client import CallError, SqsClient

__all__ = ["CallError", "SqsClient"]
