"""Checks ShadowQ's promises for clients that offer more than a link, a disk or a manager can take."""
