"""The operating system interface, in the bottom layer.

``platform`` wraps every call that is missing or behaves differently outside Linux. ``cgroups`` reads the CPU and memory limits
that it reports.
"""
