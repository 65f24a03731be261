"""Threads, timers and signals."""
