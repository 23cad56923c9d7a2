"""Logs, traces and histograms."""
