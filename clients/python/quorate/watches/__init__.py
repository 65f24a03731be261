"""Watches and views."""
