"""The web console's HTML, scripts and style sheet, which ``calls/console.py`` serves."""

from ayder.deprecated_imports import hand_on_old_names

hand_on_old_names(__name__)
