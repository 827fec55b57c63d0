"""The web console's HTML, scripts and style sheet, which ``http/handlers/admin/console.py`` serves."""
