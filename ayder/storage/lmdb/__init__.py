"""The LMDB backend of the KV store, with its defences against full disks and corrupt pages. Read ``backend.py`` first."""
