"""Reads an application's queues, jobs and status for the command line, without importing the application."""
