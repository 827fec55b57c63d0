"""A Django project, whose tests ``test_backend.py`` runs in another process."""
