"""Certificates and an access key under their short name, for load scripts outside this directory."""

from benchmarks.harness.credentials import Credentials

__all__ = ["Credentials"]
